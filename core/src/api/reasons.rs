//! The library's errors as texts, so that `?` passes them on in a service and in its hooks.

use super::fenced_dir::FencedError;
use super::typed::{AskError, EntryError};
use crate::types::call::{CallError, ProposeError};

macro_rules! into_text {
    ($($error:ty),*) => {$(
        impl From<$error> for String {
            fn from(error: $error) -> Self {
                error.to_string()
            }
        }
    )*};
}

into_text!(AskError, CallError, EntryError, FencedError, ProposeError);
