//! The libFuzzer entry point of [`isochrone_fuzz::http_date`].
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    isochrone_fuzz::http_date(input);
});
