//! Authentication and permissions, shared by clients, MQTT, leaf nodes and gateways.
//!
//! | step | module | function |
//! |---|---|---|
//! | restrict the input before the login | `login` | `screen_input` |
//! | bound the memory of that input | `long_logins` | `make_room_for_login` |
//! | check the credentials of CONNECT | `login` | `check_credentials` |
//! | ask the auth service, if there is one | `callout` | `request_callout` |
//! | bind the account, permissions and expiry | `login` | `open_session` |
//! | complete the protocol's handshake | `dispatch` | `on_authenticated` |
//! | authenticate again after a reload | `reload` | `recheck_clients` |
//! | ask the auth service again after a reload | `callout_recheck` | `recheck_callout_clients` |
//!
//! A session handles traffic only in `Phase::Open`. That variant holds a proof which only
//! `Session::open` creates, so a protocol cannot forget the login. Routes are the exception to this
//! table: the crate `mesh` authenticates them, on the control plane.
//!
//! A check that would refuse more than nats-server does belongs under `Enforcement::Strict`,
//! unless no ordinary client meets it. Any other refusal that the configuration does not show needs
//! a `Rule`, with its remedy.

pub(super) mod callout;
pub(super) mod callout_recheck;
pub(super) mod domains;
pub(super) mod expiry;
pub(super) mod login;
pub(super) mod long_logins;
pub(super) mod lookup;
pub(super) mod permissions;
pub(super) mod reload;
