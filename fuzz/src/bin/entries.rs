//! The nodes of etcd, ZooKeeper and Kubernetes.

#![no_main]

use distlock_runtime::fuzz_stores::entry;

libfuzzer_sys::fuzz_target!(|data: &[u8]| distlock_fuzz::with_memory_limit(data, entry));
