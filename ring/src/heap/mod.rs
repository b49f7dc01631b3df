//! An allocator that grows large blocks without copying.
//!
//! A table of a million subscriptions is a single block of hundreds of megabytes, and copying it
//! would stall every client for tens of milliseconds. Large blocks are therefore separate mappings,
//! resized with `mremap`. Small blocks go to another allocator.
//!
//! If that is mimalloc, [`trim_heap`] and [`start_heap_thread`] make it return free memory to the
//! kernel.

mod spares;

use std::alloc::{GlobalAlloc, Layout};
use std::ffi::{c_int, c_long};
use std::sync::OnceLock;
use std::time::Duration;
use std::{io, ptr, thread};

use self::spares::{Mapping, Spares};

/// How long a thread may put off [`trim_heap`] after it has allocated.
pub const TRIM_INTERVAL: Duration = Duration::from_secs(1);

/// Blocks of at least this many bytes are mappings.
const LARGE: usize = 4 << 20;
/// The minimum alignment of a mapping.
const PAGE: usize = 4096;

/// An allocator that leaves small blocks to `S`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Heap<S>(pub S);

/// mimalloc. A program that uses this type must link that library.
///
/// Its methods are `#[inline]`, so that only such a program refers to the library's symbols.
#[derive(Clone, Copy, Debug, Default)]
pub struct Mimalloc;

// The signatures are those of `mimalloc.h`. Any thread may call these at any time.
unsafe extern "C" {
    safe fn mi_malloc_aligned(size: usize, align: usize) -> *mut u8;
    safe fn mi_zalloc_aligned(size: usize, align: usize) -> *mut u8;
    fn mi_realloc_aligned(block: *mut u8, size: usize, align: usize) -> *mut u8;
    fn mi_free(block: *mut u8);
    safe fn mi_collect(force: bool);
    safe fn mi_option_set(option: c_int, value: c_long);
}

// SAFETY: mimalloc returns null or an unshared block of the given size and alignment.
unsafe impl GlobalAlloc for Mimalloc {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        mi_malloc_aligned(layout.size(), layout.align())
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        mi_zalloc_aligned(layout.size(), layout.align())
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, _: Layout) {
        // SAFETY: the block comes from mimalloc, and the caller does not use it any more.
        unsafe { mi_free(block) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the block comes from mimalloc, and the caller gives up its old address.
        unsafe { mi_realloc_aligned(block, size, layout.align()) }
    }
}

/// The functions that make the global allocator return memory.
struct Trim {
    collect: fn(force: bool),
    /// Sets how long pages stay free before any thread that uses the heap returns them.
    set_purge_delay: fn(millis: c_long),
}

static SPARES: Spares = Spares::new();
static MIMALLOC: OnceLock<Trim> = OnceLock::new();

impl Heap<Mimalloc> {
    /// Makes [`trim_heap`] act on mimalloc.
    #[inline]
    pub fn enable_trim(&self) {
        /// `mi_option_purge_delay` in `mimalloc.h`.
        const PURGE_DELAY: c_int = 15;
        MIMALLOC.get_or_init(|| Trim {
            collect: |force| mi_collect(force),
            set_purge_delay: |millis| mi_option_set(PURGE_DELAY, millis),
        });
    }
}

/// The free pages that [`trim_heap`] returns. These are mimalloc's pages, which hold blocks of one
/// size and span many pages of the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FreePages {
    /// All of them, including those that a busy thread is about to use again.
    All,
    /// Those that have been free for a second. A thread's pages count as free from the first call
    /// that finds them empty. After [`start_heap_thread`], the call only hands them to that thread.
    Unused,
}

/// Returns free pages of the calling thread and of the shared arenas to the kernel, if
/// [`Heap::enable_trim`] was called.
///
/// By itself, mimalloc returns pages only as a side effect of later allocations and frees. A thread
/// that has gone idle makes too few of those, and would keep its memory.
pub fn trim_heap(pages: FreePages) {
    if pages == FreePages::All {
        while let Some(spare) = SPARES.take(0) {
            // SAFETY: no block uses a spare mapping.
            unsafe { unmap(spare) };
        }
    }
    if let Some(mimalloc) = MIMALLOC.get() {
        (mimalloc.collect)(pages == FreePages::All);
    }
}

/// Starts a thread that returns the free pages of all threads to the kernel, if
/// [`Heap::enable_trim`] was called. Call it once, before starting other threads.
///
/// Otherwise mimalloc has whichever thread comes by return all that was freed in the last second.
/// After a stream of 250 MB was deleted, that would stall a ring's thread for up to 50 ms, however
/// small the steps in which it had freed the stream.
///
/// # Errors
/// If the thread cannot be started.
pub fn start_heap_thread() -> io::Result<()> {
    let Some(mimalloc) = MIMALLOC.get() else { return Ok(()) };
    // Far above the interval, so that the new thread always comes first.
    (mimalloc.set_purge_delay)(60_000);
    let trim_periodically = || {
        loop {
            thread::park_timeout(TRIM_INTERVAL);
            trim_heap(FreePages::All);
        }
    };
    thread::Builder::new().name("heap".into()).spawn(trim_periodically).map(drop)
}

fn is_large(size: usize, align: usize) -> bool {
    size >= LARGE && align <= PAGE
}

fn map(size: usize) -> *mut u8 {
    let protection = libc::PROT_READ | libc::PROT_WRITE;
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
    // SAFETY: a new private mapping at an address that the kernel chooses touches no other memory.
    let address = unsafe { libc::mmap(ptr::null_mut(), size, protection, flags, -1, 0) };
    if address == libc::MAP_FAILED { ptr::null_mut() } else { address.cast() }
}

/// A mapping of `size` bytes with any content.
fn reuse_or_map(size: usize) -> *mut u8 {
    let Some(spare) = SPARES.take(size) else { return map(size) };
    // SAFETY: no block uses a spare mapping.
    let block = unsafe { remap(ptr::with_exposed_provenance_mut(spare.address), spare.size, size) };
    if block.is_null() {
        // SAFETY: the mapping is unchanged, and still unused.
        unsafe { unmap(spare) };
    }
    block
}

/// Resizes a mapping. Returns null, and leaves the mapping as it is, if that fails.
///
/// # Safety
/// `block` is a mapping of `size` bytes, whose address the caller gives up.
unsafe fn remap(block: *mut u8, size: usize, new_size: usize) -> *mut u8 {
    // SAFETY: the caller's promise.
    let address = unsafe { libc::mremap(block.cast(), size, new_size, libc::MREMAP_MAYMOVE) };
    if address == libc::MAP_FAILED { ptr::null_mut() } else { address.cast() }
}

/// # Safety
/// Nothing uses the mapping any more.
unsafe fn unmap(Mapping { address, size }: Mapping) {
    // SAFETY: the caller's promise.
    let result = unsafe { libc::munmap(ptr::with_exposed_provenance_mut(address), size) };
    debug_assert_eq!(result, 0, "a mapping of our own");
}

// SAFETY: which of the two allocators a block belongs to follows from its layout alone, so each
// gets back its own blocks, with their layouts. Mappings are aligned to a page and do not overlap,
// and a new one is zeroed.
unsafe impl<S: GlobalAlloc> GlobalAlloc for Heap<S> {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if is_large(layout.size(), layout.align()) {
            return reuse_or_map(layout.size());
        }
        // SAFETY: the caller upholds the same contract.
        unsafe { self.0.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if is_large(layout.size(), layout.align()) {
            return map(layout.size());
        }
        // SAFETY: the caller upholds the same contract.
        unsafe { self.0.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if is_large(layout.size(), layout.align()) {
            let mapping = Mapping { address: block.expose_provenance(), size: layout.size() };
            if let Some(surplus) = SPARES.keep(mapping) {
                // SAFETY: the block is a mapping of this size, which the caller has given up.
                unsafe { unmap(surplus) };
            }
            return;
        }
        // SAFETY: the caller upholds the same contract.
        unsafe { self.0.dealloc(block, layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        let align = layout.align();
        match (is_large(layout.size(), align), is_large(size, align)) {
            // SAFETY: the block is a mapping of this size, and the caller gives up its address.
            (true, true) => unsafe { remap(block, layout.size(), size) },
            // SAFETY: the caller upholds the same contract.
            (false, false) => unsafe { self.0.realloc(block, layout, size) },
            (true, false) | (false, true) => {
                // SAFETY: the caller promises that `size`, rounded up to `align`, fits an `isize`.
                let new = unsafe { Layout::from_size_align_unchecked(size, align) };
                // SAFETY: the size is not zero, as the caller promises.
                let moved = unsafe { self.alloc(new) };
                if !moved.is_null() {
                    // SAFETY: both blocks have at least the smaller size, and the new one is not
                    // the old one.
                    unsafe { ptr::copy_nonoverlapping(block, moved, layout.size().min(size)) };
                    // SAFETY: the block and its layout come from the caller, who gives them up.
                    unsafe { self.dealloc(block, layout) };
                }
                moved
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::alloc::System;

    use super::*;

    #[test]
    fn contents_survive_reallocation_across_the_threshold() {
        let heap = Heap(System);
        let align = 8;
        let layout = |size| Layout::from_size_align(size, align).unwrap();
        let mut size = 1000;
        // SAFETY: the size is not zero.
        let mut block = unsafe { heap.alloc(layout(size)) };
        // SAFETY: the block has 1,000 bytes.
        unsafe { block.write_bytes(7, 1000) };
        for next in [LARGE - 1, LARGE, LARGE * 5 + 3, LARGE + 1, 1000] {
            // SAFETY: the block has this layout.
            block = unsafe { heap.realloc(block, layout(size), next) };
            assert!(!block.is_null());
            size = next;
            // SAFETY: no block above has fewer than 1,000 bytes.
            let bytes = unsafe { std::slice::from_raw_parts(block, 1000) };
            assert!(bytes.iter().all(|&byte| byte == 7), "after growth to {next}");
        }
        // SAFETY: the block has this layout.
        unsafe { heap.dealloc(block, layout(size)) };
    }

    #[test]
    fn large_zeroed_blocks_are_zero() {
        let heap = Heap(System);
        let layout = Layout::from_size_align(LARGE, 64).unwrap();
        // SAFETY: the size is not zero.
        let used = unsafe { heap.alloc(layout) };
        // SAFETY: the block has this many bytes.
        unsafe { used.write_bytes(7, LARGE) };
        // SAFETY: the block has this layout.
        unsafe { heap.dealloc(used, layout) };
        // SAFETY: the size is not zero.
        let block = unsafe { heap.alloc_zeroed(layout) };
        // SAFETY: the block has this many bytes, all zeroed.
        assert!(unsafe { std::slice::from_raw_parts(block, LARGE) }.iter().all(|&byte| byte == 0));
        // SAFETY: the block has this layout.
        unsafe { heap.dealloc(block, layout) };
    }
}
