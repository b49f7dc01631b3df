//! The interface to the control plane: commands in, events out.

pub(super) mod commands;
pub(super) mod events;
pub(super) mod internal_client;
pub(super) mod messages;
pub(super) mod resolvers;
