//! Records the panics of code under test, for the simulator and for `App::test`. This is not public API.
//!
//! The library catches the panics of handlers, timers, jobs and hooks, so that a node survives them. Only a panic hook sees them all.
//! It does not see `resume_unwind`.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::panic::PanicHookInfo;
use std::sync::{Arc, Mutex, MutexGuard, Once, OnceLock, PoisonError, Weak};

/// Precedes the source location in the description of a panic.
pub const LOCATION_PREFIX: &str = "\n  at ";

/// The recorders that also see other threads.
static WATCHERS: Mutex<Vec<Weak<Shared>>> = Mutex::new(Vec::new());

thread_local! {
    static RECORDERS: RefCell<Vec<Weak<Shared>>> = const { RefCell::new(Vec::new()) };
    static IS_QUIET: Cell<bool> = const { Cell::new(false) };
}

/// Records the panics on the thread that created it, until it is dropped.
pub struct Recorder(Arc<Shared>);

struct Shared {
    running_node: Box<dyn Fn() -> Option<String> + Send + Sync>,
    listener: OnceLock<Listener>,
    state: Mutex<State>,
}

type Listener = Box<dyn Fn(&Panic) + Send + Sync>;

/// A panic that has not begun to unwind yet.
#[derive(Clone, Debug)]
pub struct Panic {
    /// Its node, its message and its location.
    pub description: String,
    /// Whether the recorder ignores it.
    pub is_allowed: bool,
}

#[derive(Default, Debug)]
struct State {
    allowed: Vec<String>,
    /// Later panics are often consequences of the first.
    first: Option<String>,
    /// The panics of threads that have no recorder. They may belong to any test of the process.
    unowned: Vec<String>,
}

impl fmt::Debug for Recorder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Recorder").field(&self.0.state).finish()
    }
}

impl Recorder {
    /// `running_node` is called during a panic, and must not panic itself. It returns `None` if the panic is not this recorder's.
    pub fn new(running_node: impl Fn() -> Option<String> + Send + Sync + 'static) -> Self {
        static HOOK: Once = Once::new();
        HOOK.call_once(|| {
            let previous = std::panic::take_hook();
            std::panic::set_hook(Box::new(move |panic| {
                if !(record(panic) && IS_QUIET.get()) {
                    previous(panic);
                }
            }));
        });
        let shared = Arc::new(Shared {
            running_node: Box::new(running_node),
            listener: OnceLock::new(),
            state: Mutex::default(),
        });
        RECORDERS.with_borrow_mut(|recorders| {
            recorders.retain(|recorder| recorder.strong_count() > 0);
            recorders.push(Arc::downgrade(&shared));
        });
        Self(shared)
    }

    /// Also records panics on other threads: as its own if `running_node` claims them, and otherwise as [unowned](Self::take_unowned).
    #[must_use]
    pub fn on_all_threads(self) -> Self {
        let mut watchers = WATCHERS.lock().unwrap_or_else(PoisonError::into_inner);
        watchers.retain(|watcher| watcher.strong_count() > 0);
        watchers.push(Arc::downgrade(&self.0));
        self
    }

    /// Calls `listener` from the panic hook, for each panic that `running_node` claims. It must not panic.
    #[must_use]
    pub fn with_listener(self, listener: impl Fn(&Panic) + Send + Sync + 'static) -> Self {
        _ = self.0.listener.set(Box::new(listener));
        self
    }

    /// Describes the panics since the last call that no recorder has claimed, and that are not allowed.
    pub fn take_unowned(&self) -> Vec<String> {
        std::mem::take(&mut self.0.state().unowned)
    }

    /// Ignores later panics whose message contains `text`.
    pub fn allow(&self, text: &str) {
        self.0.state().allowed.push(text.to_owned());
    }

    /// Adds a panic that the hook may have missed, for example because the program has replaced it.
    pub fn add(&self, node: &str, message: &str) {
        self.0.add(node, message, "");
    }

    /// Describes the first panic since the last call that was not allowed.
    pub fn take(&self) -> Option<String> {
        self.0.state().first.take()
    }
}

impl State {
    fn allows(&self, message: &str) -> bool {
        self.allowed.iter().any(|text| message.contains(text))
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add(&self, node: &str, message: &str, location: &str) -> Panic {
        let mut state = self.state();
        let panic = Panic {
            description: format!("a task of {node} panicked: {message}{location}"),
            is_allowed: state.allows(message),
        };
        if state.first.is_none() && !panic.is_allowed {
            state.first = Some(panic.description.clone());
        }
        panic
    }
}

/// Sets whether recorded panics on this thread go unprinted, because the caller reports them itself.
pub fn set_quiet(is_quiet: bool) {
    IS_QUIET.set(is_quiet);
}

/// Returns whether the panic belongs to a recorder.
fn record(panic: &PanicHookInfo<'_>) -> bool {
    let message = panic.payload_as_str().unwrap_or("no message");
    let location = panic.location().map(|at| format!("{LOCATION_PREFIX}{at}"));
    let location = location.unwrap_or_default();
    // The list is gone while the thread exits.
    let own = RECORDERS
        .try_with(|recorders| recorders.borrow().clone())
        .unwrap_or_default();
    let is_foreign = own.is_empty();
    let recorders = match is_foreign {
        true => WATCHERS
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone(),
        false => own,
    };
    let recorders = Vec::from_iter(recorders.iter().filter_map(Weak::upgrade));
    let mut is_recorded = false;
    for recorder in &recorders {
        if let Some(node) = (recorder.running_node)() {
            let panic = recorder.add(&node, message, &location);
            if let Some(listener) = recorder.listener.get() {
                listener(&panic);
            }
            is_recorded = true;
        }
    }
    for recorder in recorders.iter().filter(|_| is_foreign && !is_recorded) {
        let mut state = recorder.state();
        if !state.allows(message) {
            state
                .unowned
                .push(format!("a thread panicked: {message}{location}"));
        }
    }
    is_recorded
}
