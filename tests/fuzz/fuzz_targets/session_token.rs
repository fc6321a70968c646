//! The libFuzzer entry point of [`isochrone_fuzz::session_token`].
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    isochrone_fuzz::session_token(input);
});
