//! The program as its users start it. One test program: each more would take a while to build.
#![allow(clippy::disallowed_methods, reason = "the tests are outside the nodes")]

mod arguments;
#[cfg(unix)]
mod broken_output;
#[cfg(unix)]
mod busy;
mod certificates;
mod commands;
mod console;
mod ctl;
mod cut_off;
mod data_directory;
mod demo;
mod deploy;
#[cfg(target_os = "linux")]
mod dev;
#[cfg(target_os = "linux")]
mod disk_full;
mod entities;
mod examples;
mod health;
mod older_copy;
mod own_state;
mod proxy;
mod reference;
mod released_data;
mod simultaneous_start;
#[cfg(target_os = "linux")]
mod supervisor;
mod waiting;
mod walkthrough;

use funk_harness::{program as common, skip};
