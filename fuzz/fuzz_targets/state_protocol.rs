//! See [`funk_fuzz::entities::state_request`].
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| funk_fuzz::entities::state_request(bytes));
