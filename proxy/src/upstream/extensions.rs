//! Request extensions that change how a request is sent to the program.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::oneshot;

/// Request extension: the request has a state URL, which outlives the start of the response while a clone of this exists.
///
/// The upstream client keeps it while an upgraded connection lasts. It must not send such a request twice: the second attempt would
/// see the uncommitted changes of the first.
#[derive(Clone)]
pub(crate) struct StateLifetime {
    pub(crate) _sender: Arc<oneshot::Sender<()>>,
}

/// Request extension: the proxy itself has made the request, so it may have a reserved path.
#[derive(Clone, Copy)]
pub(crate) struct FromProxy;

/// Request extension: whether the program may have seen the request.
#[derive(Clone, Default)]
pub(crate) struct Begun(Arc<AtomicBool>);

impl Begun {
    pub(super) fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Request extension: the request is not sent again if the program may have seen it.
#[derive(Clone, Copy)]
pub(crate) struct SendOnce;
