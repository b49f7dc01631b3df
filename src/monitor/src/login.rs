//! The login of the monitoring port: HTTP Basic authentication against `http_users`.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::net::IpAddr;

use hyper::header::HeaderValue;
use ringmesh_auth::{AuthConfig, AuthMethod, Authenticator, Credentials, HashJob, User, Verdict};
use ringmesh_config::HttpUser;

use super::Source;

/// Maximum passwords that are remembered as verified.
const VERIFIED_MAX: usize = 64;

/// The outcome of a request's login.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    /// The credentials are valid, or none are required.
    Granted,
    /// A login is required, and the request has no credentials.
    Anonymous,
    /// The credentials are wrong or malformed.
    Denied,
}

/// Checks logins. Every HTTP request carries its password, and a bcrypt hash takes 100 ms or more,
/// so passwords that have been verified are remembered.
#[derive(Default)]
pub(super) struct Logins {
    /// The comparisons of a password with a bcrypt hash that have succeeded, newest first. Each
    /// includes the configured hash, so it stops matching when a reload changes the password.
    verified: RefCell<VecDeque<HashJob>>,
}

impl Logins {
    /// Checks the `Authorization` header of a request from `address`.
    pub(super) async fn check(
        &self,
        source: &dyn Source,
        address: IpAddr,
        header: Option<&HeaderValue>,
    ) -> Access {
        let users = source.monitoring_options().users;
        if users.is_empty() {
            return Access::Granted;
        }
        let Some(header) = header else { return Access::Anonymous };
        let Some((name, password)) = parse_basic(header) else { return Access::Denied };
        let credentials =
            Credentials { user: Some(&name), pass: Some(&password), ..Credentials::default() };
        let is_valid = match authenticator(users).check(&credentials) {
            Verdict::Accepted(_) => true,
            Verdict::Hash(job) => self.verify(source, address, job).await,
            Verdict::Rejected
            | Verdict::Unsigned(_)
            | Verdict::Untrusted(_)
            | Verdict::Uncertified(_) => false,
        };
        if is_valid { Access::Granted } else { Access::Denied }
    }

    async fn verify(&self, source: &dyn Source, address: IpAddr, job: HashJob) -> bool {
        let is_known = || self.verified.borrow().iter().any(|known| known.is_same(&job));
        if is_known() {
            return true;
        }
        if !source.verify_password(address, job.clone()).await {
            return false;
        }
        // A concurrent request may have verified the same password.
        if !is_known() {
            let mut verified = self.verified.borrow_mut();
            verified.truncate(VERIFIED_MAX - 1);
            verified.push_front(job);
        }
        true
    }
}

/// Wraps `users` in the authenticator that client logins use. Only its password check is needed, so
/// the other settings are empty.
fn authenticator(users: Vec<HttpUser>) -> Authenticator {
    let user = |HttpUser { name, password }| User { name, password, ..User::default() };
    Authenticator::new(AuthConfig {
        method: AuthMethod::Users(users.into_iter().map(user).collect()),
        no_auth_user: None,
        allows_anonymous: false,
        permissions: None,
        timeout: std::time::Duration::ZERO,
    })
}

/// The user name and password of a header in the format of RFC 7617.
fn parse_basic(header: &HeaderValue) -> Option<(String, String)> {
    let (scheme, encoded) = header.to_str().ok()?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let decoded = data_encoding::BASE64.decode(encoded.trim().as_bytes()).ok()?;
    let (name, password) = std::str::from_utf8(&decoded).ok()?.split_once(':')?;
    Some((name.to_owned(), password.to_owned()))
}
