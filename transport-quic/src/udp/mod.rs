//! The UDP socket under quinn.

pub(crate) mod buffers;
pub(crate) mod moving_socket;
pub(crate) mod mtu;
pub(crate) mod own_address;
mod readiness;
pub(crate) mod socket;
pub(crate) mod system_socket;
pub(crate) mod unknown_senders;
