//! The memory that a kernel ring receives into: buffers of one size, leased out and taken back.
//!
//! Invariant: a buffer is free, with the kernel, or leased; never two of these.

use std::cell::RefCell;
use std::io;
use std::ptr::NonNull;

use crate::block::LeasePool;
use crate::{BULK_RECEIVE_BYTES_MAX, RECEIVE_BYTES_MAX};

/// Buffers of one size.
#[derive(Clone, Copy)]
pub(crate) struct Shape {
    /// Bytes of one buffer.
    pub(crate) bytes: usize,
    /// All buffers; a power of two, as io_uring asks. Their memory is touched only when used.
    pub(crate) count: u16,
}

/// For connections that send little at a time.
pub(crate) const SMALL: Shape = Shape { bytes: RECEIVE_BYTES_MAX, count: 256 };
/// For bulk.
pub(crate) const LARGE: Shape = Shape { bytes: BULK_RECEIVE_BYTES_MAX, count: 16 };

/// This much lies between two buffers: their beginnings, which is all that small receives touch, lie in
/// different sets of the processor's caches. Measured (routed, 1,000 and 20,000 a second): 3 % less CPU.
const STAGGER: usize = 256;
const PAGE: usize = 4096;

/// The memory of the buffers and which are free; leases hold on to it.
pub(crate) struct Memory {
    mapping: Mapping,
    shape: Shape,
    free: RefCell<Vec<u16>>,
}

impl Memory {
    /// Maps all buffers; all are free.
    pub(crate) fn new(shape: Shape) -> io::Result<Self> {
        let mapping = Mapping::new((shape.bytes + STAGGER) * usize::from(shape.count))?;
        let free = RefCell::new((0..shape.count).rev().collect());
        let memory = Self { mapping, shape, free };
        if shape.bytes == SMALL.bytes {
            memory.touch_first_pages();
        }
        Ok(memory)
    }

    /// Bytes of one buffer.
    pub(crate) const fn buffer_bytes(&self) -> usize {
        self.shape.bytes
    }

    /// Takes a free buffer, the last that came back first.
    pub(crate) fn take(&self) -> Option<u16> {
        self.free.borrow_mut().pop()
    }

    pub(crate) fn address(&self, id: u16) -> *mut u8 {
        let offset = usize::from(id) * (self.shape.bytes + STAGGER);
        // SAFETY: ids are below the count, so the offset stays inside the mapping.
        unsafe { self.mapping.start.as_ptr().add(offset) }
    }

    /// Small receives touch only first pages: have them there before the first message.
    fn touch_first_pages(&self) {
        for id in 0..self.shape.count {
            // SAFETY: inside the mapping; the buffer is not in use yet.
            unsafe { self.address(id).write_volatile(0) };
        }
    }
}

impl LeasePool for Memory {
    fn bytes(&self, id: u16, len: u32) -> &[u8] {
        // SAFETY: the kernel filled `len` bytes of buffer `id` before it completed the receive, and
        // does not touch the buffer until it is published again, which only `give_back` allows.
        unsafe { std::slice::from_raw_parts(self.address(id), len as usize) }
    }

    fn give_back(&self, id: u16) {
        self.free.borrow_mut().push(id);
    }
}

/// Anonymous memory, page-aligned, zeroed, private to this process.
pub(crate) struct Mapping {
    pub(crate) start: NonNull<u8>,
    len: usize,
}

impl Mapping {
    pub(crate) fn new(len: usize) -> io::Result<Self> {
        let len = len.next_multiple_of(PAGE);
        let protection = libc::PROT_READ | libc::PROT_WRITE;
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        // SAFETY: asks for fresh memory at an address of the kernel's choice.
        let start = unsafe { libc::mmap(std::ptr::null_mut(), len, protection, flags, -1, 0) };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        let start = NonNull::new(start.cast::<u8>()).ok_or(io::ErrorKind::OutOfMemory)?;
        Ok(Self { start, len })
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: mapped in `new` with this length, and unmapped only here.
        unsafe { libc::munmap(self.start.as_ptr().cast(), self.len) };
    }
}
