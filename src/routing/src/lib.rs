//! Subject matching, fan-out, outbound queues and the mailboxes between shards.

#![forbid(unsafe_code)]

pub mod mailbox;
pub mod outbound;
pub mod router;
pub mod sublist;
