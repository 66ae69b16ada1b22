#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| networkdb::internal::fuzz_state_file(bytes));
