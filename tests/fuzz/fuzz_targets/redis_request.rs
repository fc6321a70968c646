//! The libFuzzer entry point of [`isochrone_fuzz::redis_request`].
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    isochrone_fuzz::redis_request(input);
});
