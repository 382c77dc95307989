//! See [`funk_fuzz::responses::decode`].
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| funk_fuzz::responses::decode(bytes));
