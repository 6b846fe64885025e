//! Returns the allocator's free memory to the kernel.
//!
//! Invariant: this crate has the only `unsafe` code of the workspace, and nothing else (docs/decisions/0033).

/// Releases every page of the heap that is completely free. glibc would keep all but those at its end.
///
/// This takes time in proportion to the free memory, and meanwhile other threads cannot allocate from the arena that is
/// being trimmed. With other C libraries, it does nothing.
pub fn trim() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    #[expect(unsafe_code)]
    // SAFETY: malloc_trim(3) takes no pointer, is thread-safe, and changes only memory that has been freed.
    unsafe {
        libc::malloc_trim(0);
    }
}
