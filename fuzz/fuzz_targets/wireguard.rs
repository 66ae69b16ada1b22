#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| wireguard_process::fuzz::wireguard(bytes));
