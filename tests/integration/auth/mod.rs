//! Authentication and authorization, compared with nats-server.

mod callout;
mod callout_jwt;
mod denied;
mod injection;
mod matrix;
mod nkey;
mod operator;
mod permissions;
mod tiers;
