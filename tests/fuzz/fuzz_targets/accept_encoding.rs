//! The libFuzzer entry point of [`isochrone_fuzz::accept_encoding`].
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    isochrone_fuzz::accept_encoding(input);
});
