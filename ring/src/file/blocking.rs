//! File operations with blocking system calls.

use std::fs;
use std::io::{self, IoSliceMut};
use std::mem::ManuallyDrop;
use std::num::NonZero;
use std::ops::Range;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::io::{ReadWriteFlags, pread, preadv2, retry_on_intr};

use super::{
    Access, Disk, Durable, File, FileOp, FileOutcome, OwnedFile, PAGE, Pages, Preallocation,
    WriteBack,
};
use crate::generation::Generation;
use crate::{Errno, pacing};

/// The most bytes that one system call copies or allocates, so that the thread can
/// [offer its CPU](pacing) in between.
const STEP: usize = 256 << 10;
/// The kernel may cut a longer prefetch to the device's `read_ahead_kb`, and this is its default.
const PREFETCH_STEP: usize = 128 << 10;

/// The local file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct LocalDisk;

impl Disk for LocalDisk {
    fn run(&self, op: FileOp) -> FileOutcome {
        match op {
            FileOp::Write { file, at, bytes, durable } => {
                let result = write(file, at, &bytes, durable).map_err(errno);
                FileOutcome::Written { bytes, result }
            }
            FileOp::Read { file, at, mut bytes } => {
                let result = self.read_at(file, at, &mut bytes).map(|count| bytes.truncate(count));
                FileOutcome::Read { bytes, result }
            }
            FileOp::Create { path, size, preallocation, access } => FileOutcome::Opened {
                result: create(&path, size, preallocation, access).map_err(errno),
            },
            FileOp::Open { path, access } => {
                FileOutcome::Opened { result: open(&path, access).map_err(errno) }
            }
            FileOp::Flush { file } => done(borrow(file).and_then(|file| file.sync_data())),
            FileOp::Close { file } => done(close(file)),
            FileOp::Remove { path } => done(fs::remove_file(path)),
            FileOp::Replace { path, bytes } => done(replace(&path, &bytes)),
            FileOp::CreateEmpty { path, access } => {
                FileOutcome::Opened { result: create_empty(&path, access).map_err(errno) }
            }
            FileOp::Truncate { file, size } => {
                done(borrow(file).and_then(|file| file.set_len(size)))
            }
            FileOp::Rename { from, to } => done(fs::rename(from, to)),
            FileOp::SyncDirectory { path } => done(sync_directory(&path)),
            FileOp::RemoveDirectory { path } => done(fs::remove_dir_all(path)),
            FileOp::Job { job, .. } => job.run(self),
        }
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<String>> {
        list(directory, fs::FileType::is_file)
    }

    fn list_directories(&self, directory: &Path) -> io::Result<Vec<String>> {
        list(directory, fs::FileType::is_dir)
    }

    fn read_at(&self, file: File, at: u64, bytes: &mut [u8]) -> Result<usize, Errno> {
        read(file, at, bytes).map_err(errno)
    }

    fn read_to_vec(&self, file: File, at: u64, len: usize) -> Result<Vec<u8>, Errno> {
        read_to_vec(file, at, len).map_err(errno)
    }

    fn read_cached(&self, file: File, at: u64, bytes: &mut [u8]) -> usize {
        read_cached(file, at, bytes)
    }

    fn prefetch(&self, file: File, range: Range<u64>) {
        // The read that follows reports a closed file.
        let Ok(file) = borrow(file) else { return };
        // Each call asks for all the rest, so the disk gets requests as large as the kernel allows.
        // The kernel counts whole pages, and skips those that an earlier call has covered.
        let start = range.start - range.start % PAGE as u64;
        for at in (start..range.end).step_by(PREFETCH_STEP) {
            pacing::offer_cpu();
            let len = NonZero::new(range.end - at);
            crate::hint(rustix::fs::fadvise(&*file, at, len, rustix::fs::Advice::WillNeed));
        }
    }

    fn write_at(&self, file: File, at: u64, bytes: &[u8]) -> Result<(), Errno> {
        write(file, at, bytes, Durable::No).map_err(errno)
    }

    fn write_back(&self, file: File, range: Range<u64>, until: WriteBack) -> Result<(), Errno> {
        write_back(file, range, until).map_err(errno)
    }

    fn free_space(&self, path: &Path) -> Result<u64, Errno> {
        let stats = rustix::fs::statvfs(path).map_err(|error| Errno(error.raw_os_error()))?;
        Ok(stats.f_bavail.saturating_mul(stats.f_frsize))
    }
}

fn list(directory: &Path, is_wanted: fn(&fs::FileType) -> bool) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let mut names = Vec::new();
    for entry in entries {
        let entry = entry?;
        if is_wanted(&entry.file_type()?) {
            names.extend(entry.file_name().into_string());
        }
    }
    names.sort_unstable();
    Ok(names)
}

fn done(result: io::Result<()>) -> FileOutcome {
    FileOutcome::Done { result: result.map_err(errno) }
}

/// Errors without an OS error code, such as a zero-length write, map to `EIO`.
#[expect(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
fn errno(error: io::Error) -> Errno {
    error.raw_os_error().map_or(Errno::IO, Errno)
}

/// Borrows a descriptor as a file without closing it on drop.
fn borrow(file: File) -> io::Result<ManuallyDrop<fs::File>> {
    if !file.is_open() {
        return Err(io::Error::from_raw_os_error(libc::EBADF));
    }
    // SAFETY: the descriptor is open, and its owner does not close it during an operation.
    Ok(ManuallyDrop::new(unsafe { fs::File::from_raw_fd(file.fd) }))
}

fn close(file: OwnedFile) -> io::Result<()> {
    let open = borrow(file.id())?;
    // Invalidate all copies of the handle first, because the close lets the kernel give the
    // descriptor's number to another file.
    Generation::retire(file.id().fd);
    drop(ManuallyDrop::into_inner(open));
    Ok(())
}

fn write(file: File, at: u64, bytes: &[u8], durable: Durable) -> io::Result<()> {
    let file = borrow(file)?;
    write_in_steps(&file, at, bytes)?;
    if durable == Durable::No { Ok(()) } else { file.sync_data() }
}

fn write_in_steps(file: &fs::File, at: u64, bytes: &[u8]) -> io::Result<()> {
    for (step, at) in bytes.chunks(STEP).zip((at..).step_by(STEP)) {
        pacing::offer_cpu();
        file.write_all_at(step, at)?;
    }
    Ok(())
}

fn write_back(file: File, range: Range<u64>, until: WriteBack) -> io::Result<()> {
    let file = borrow(file)?;
    // To the kernel, a length of 0 means the rest of the file.
    if range.is_empty() {
        return Ok(());
    }
    let at = range.start.try_into().map_err(io::Error::other)?;
    let len = (range.end - range.start).try_into().map_err(io::Error::other)?;
    // SAFETY: the descriptor is open, and the call takes no pointer.
    let call = |flags| unsafe { libc::sync_file_range(file.as_raw_fd(), at, len, flags) };
    // Starting consumes no error, so whatever makes it fail, such as a sandbox that lacks the call,
    // can be left to the flush. Waiting does consume the file's error, which we must then return.
    let is_started = call(libc::SYNC_FILE_RANGE_WRITE) == 0;
    if is_started && until == WriteBack::Completed && call(libc::SYNC_FILE_RANGE_WAIT_AFTER) != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

fn read(file: File, at: u64, bytes: &mut [u8]) -> io::Result<usize> {
    let file = borrow(file)?;
    let mut filled = 0;
    while filled < bytes.len() {
        pacing::offer_cpu();
        let end = bytes.len().min(filled + STEP);
        match file.read_at(&mut bytes[filled..end], at + filled as u64) {
            Ok(0) => break,
            Ok(count) => filled += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(filled)
}

fn read_to_vec(file: File, at: u64, len: usize) -> io::Result<Vec<u8>> {
    let file = borrow(file)?;
    let mut bytes = Vec::with_capacity(len);
    while bytes.len() < len {
        pacing::offer_cpu();
        let filled = bytes.len();
        let step = &mut bytes.spare_capacity_mut()[..STEP.min(len - filled)];
        let read = || pread(&*file, &mut *step, at + filled as u64).map(|(read, _)| read.len());
        let count = retry_on_intr(read)?;
        if count == 0 {
            break;
        }
        // SAFETY: `pread` has initialized the first `count` bytes of the spare capacity.
        unsafe { bytes.set_len(filled + count) };
    }
    Ok(bytes)
}

/// Reads only what is in the page cache, and returns 0 on any error. See [`Disk::read_cached`].
pub(crate) fn read_cached(file: File, at: u64, bytes: &mut [u8]) -> usize {
    let Ok(file) = borrow(file) else { return 0 };
    preadv2(&*file, &mut [IoSliceMut::new(bytes)], at, ReadWriteFlags::NOWAIT).unwrap_or(0)
}

fn create(
    path: &Path,
    size: u64,
    preallocation: Preallocation,
    access: Access,
) -> io::Result<(OwnedFile, u64)> {
    let directory = parent(path);
    create_directory(directory)?;
    let file = options(access).create_new(true).open(path)?;
    let filled = match preallocation {
        Preallocation::Written => zero_fill(&file, size),
        Preallocation::Reserved => reserve(&file, size),
    };
    let created = filled.and_then(|()| sync_directory(directory));
    if let Err(error) = created {
        // Do not leave a partially allocated file behind.
        #[expect(clippy::let_underscore_must_use, reason = "the first error is returned")]
        let _ = fs::remove_file(path);
        return Err(error);
    }
    Ok((advised(file, access), size))
}

/// Preallocates by writing zeros. Unlike with `fallocate`, later writes need no metadata update.
fn zero_fill(file: &fs::File, size: u64) -> io::Result<()> {
    let zeros = Pages::zeroed(usize::try_from(size).unwrap_or(STEP).min(STEP));
    let mut at = 0;
    while at < size {
        let count = usize::try_from(size - at).unwrap_or(STEP).min(STEP);
        write_in_steps(file, at, &zeros[..count])?;
        at += count as u64;
    }
    file.sync_all()
}

/// Preallocates with `fallocate`.
fn reserve(file: &fs::File, size: u64) -> io::Result<()> {
    let size = libc::off_t::try_from(size).map_err(io::Error::other)?;
    // Allocate in steps, because some file systems, such as tmpfs, allocate and clear every page,
    // so that one large call would occupy the CPU for long.
    let step = libc::off_t::try_from(STEP).expect("a step is small");
    let mut at = 0;
    while at < size {
        pacing::offer_cpu();
        // Unlike `rustix::fs::fallocate`, this also works on a file system without that call.
        // SAFETY: the descriptor is open.
        match unsafe { libc::posix_fallocate(file.as_raw_fd(), at, step.min(size - at)) } {
            0 => at += step,
            error => return Err(io::Error::from_raw_os_error(error)),
        }
    }
    file.sync_all()
}

fn open(path: &Path, access: Access) -> io::Result<(OwnedFile, u64)> {
    let file = options(access).open(path)?;
    let size = file.metadata()?.len();
    Ok((advised(file, access), size))
}

fn create_empty(path: &Path, access: Access) -> io::Result<(OwnedFile, u64)> {
    create_private_directories(parent(path))?;
    let file = options(access).create(true).truncate(true).open(path)?;
    Ok((advised(file, access), 0))
}

fn advised(file: fs::File, access: Access) -> OwnedFile {
    if access == Access::Random {
        crate::hint(rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::Random));
    }
    OwnedFd::from(file).into()
}

/// Durably creates a directory and its missing ancestors.
fn create_directory(directory: &Path) -> io::Result<()> {
    if directory.is_dir() {
        return Ok(());
    }
    create_directory(parent(directory))?;
    create_private_directories(directory)?;
    sync_directory(parent(directory))
}

/// Creates the missing directories of `path`, which other users cannot list.
fn create_private_directories(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
}

fn options(access: Access) -> fs::OpenOptions {
    let mut options = fs::OpenOptions::new();
    options.read(true).write(true).mode(0o600);
    if access == Access::Direct {
        options.custom_flags(libc::O_DIRECT);
    }
    options
}

fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let directory = parent(path);
    create_directory(directory)?;
    let mut name = path.as_os_str().to_owned();
    name.push(".new");
    let new = PathBuf::from(name);
    let mut options = fs::OpenOptions::new();
    let file = options.write(true).create(true).truncate(true).mode(0o600).open(&new)?;
    file.write_all_at(bytes, 0)?;
    file.sync_all()?;
    fs::rename(&new, path)?;
    sync_directory(directory)
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|path| !path.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."))
}

/// Makes the directory's entries durable.
fn sync_directory(directory: &Path) -> io::Result<()> {
    // The last ancestor of a relative path is empty, and means the working directory.
    fs::File::open(Path::new(".").join(directory))?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_ancestor_of_a_relative_path_can_be_synced() {
        Path::new("src/file").ancestors().for_each(|ancestor| sync_directory(ancestor).unwrap());
    }
}
