//! The libFuzzer entry point of [`isochrone_fuzz::percent_encoding`].
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    isochrone_fuzz::percent_encoding(input);
});
