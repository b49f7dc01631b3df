//! Gives a store that root has imported to the user who will serve it.
//!
//! nats-server's files are private to its user, and Ringmesh's service runs as another user. Often
//! only root can both read the old store and write the new one. The files of that import would
//! belong to root, and the service would then fail to start with "Permission denied".

use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::Path;

use ringmesh_base::store_dir::{CONVERTED, create_private};
use rustix::fs::{CWD, Dir, Mode, OFlags, fchmod, fstat, openat};

/// The user and the group that own a `store_dir`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Owner {
    pub(super) user: u32,
    group: u32,
}

impl Owner {
    /// Who must get the store that this process imports for `target`, which is the `jetstream`
    /// directory below a `store_dir`. `None` if the files can keep the owner that creates them.
    ///
    /// The store goes to the owner of the `store_dir`, or of its closest existing parent. But a
    /// volume often belongs to root and is open to all users. The store then goes to the owner of
    /// `target`, if that exists and does not belong to root.
    pub(super) fn of(target: &Path) -> Option<Self> {
        if !rustix::process::geteuid().is_root() {
            return None;
        }
        let target = std::path::absolute(target).ok()?;
        let store_dir = target.ancestors().skip(1).find_map(|path| path.metadata().ok());
        let mut candidates = store_dir.into_iter().chain(target.metadata().ok());
        let metadata = candidates.find(|metadata| metadata.uid() != 0)?;
        Some(Self { user: metadata.uid(), group: metadata.gid() })
    }

    /// Creates the missing directories above the imported store of `target`, for this owner.
    pub(super) fn create_store_dir(self, target: &Path) -> io::Result<()> {
        let home = std::path::absolute(target)?.join(CONVERTED);
        let missing: Vec<_> = home.ancestors().skip(1).take_while(|path| !path.exists()).collect();
        let (Some(innermost), Some(outermost)) = (missing.first(), missing.last()) else {
            return Ok(());
        };
        create_private(innermost)?;
        self.give_at(CWD, *outermost)
    }

    /// Durably gives the imported store of `target` to this owner.
    pub(super) fn give_store(self, target: &Path) -> io::Result<()> {
        let (account, name) = CONVERTED.split_once('/').expect("the store is below an account");
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let account = openat(CWD, target.join(account), flags, Mode::empty())?;
        // The two directories above the store may be private to nats-server's user. The new owner
        // must pass through them, but need not list them. A link as `target` is left alone.
        for parent in openat(CWD, target, flags, Mode::empty()).iter().chain([&account]) {
            let status = fstat(parent)?;
            if status.st_uid != self.user {
                fchmod(parent, Mode::from_raw_mode(status.st_mode) | Mode::XGRP | Mode::XOTH)?;
            }
        }
        self.give_at(&account, name)
    }

    /// Durably changes the owner of `name` and of everything below it.
    ///
    /// The new owner can already write to the `store_dir`, and could replace a directory by a link
    /// to `/etc` meanwhile. This walk therefore uses descriptors, and follows no link.
    fn give_at(self, parent: impl AsFd, name: impl rustix::path::Arg) -> io::Result<()> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = std::fs::File::from(openat(parent, name, flags, Mode::empty())?);
        if file.metadata()?.is_dir() {
            for entry in Dir::read_from(&file)? {
                let entry = entry?;
                if ![c".", c".."].contains(&entry.file_name()) {
                    self.give_at(file.as_fd(), entry.file_name())?;
                }
            }
        }
        fchown(&file, Some(self.user), Some(self.group))?;
        file.sync_all()
    }
}
