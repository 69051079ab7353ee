//! Limits the memory that one input may take. libFuzzer's `-malloc_limit_mb` works only with a
//! sanitizer.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

/// Runs `check` on an input.
///
/// # Panics
///
/// If the heap of this thread grows by more than 1 MiB, plus 1 KiB for each byte of the input.
pub fn with_memory_limit<T: AsRef<[u8]> + ?Sized>(input: &T, check: impl FnOnce(&T)) {
    USED.set(0);
    PEAK.set(0);
    check(input);
    let peak = PEAK.get();
    let length = input.as_ref().len();
    assert!(
        peak <= (1 << 20) + (length << 10),
        "an input of {length} bytes takes {peak} bytes of memory"
    );
}

thread_local! {
    static USED: Cell<usize> = const { Cell::new(0) };
    static PEAK: Cell<usize> = const { Cell::new(0) };
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

struct Counting;

// SAFETY: `System` gets each request unchanged, and the counters don't allocate.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        USED.set(USED.get().saturating_add(layout.size()));
        PEAK.set(PEAK.get().max(USED.get()));
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        USED.set(USED.get().saturating_sub(layout.size()));
        unsafe { System.dealloc(pointer, layout) }
    }
}
