//! Decides which credentials apply to each kind of client and leaf node connection.
//!
//! The server's users, or its operator, apply to every listener. The `mqtt` and `websocket` blocks
//! can have a user or token of their own, which applies if the server has no list of users. The
//! `leafnodes` block can have its own users, which replace the server's.
//!
//! If the lists of users are all empty, nobody can log in. Only a listener that has another login,
//! which may be a required certificate, still admits its peers.
//!
//! An MQTT client or a leaf node that is tunnelled through the WebSocket listener must not get in
//! more easily than through either listener alone.

use std::sync::Arc;

use ringmesh_auth::account::Accounts;
use ringmesh_auth::callout::{Delegation, Role};
use ringmesh_auth::{
    AuthConfig, AuthMethod, Authenticator, CertificatePolicy, ConnectionTypes, Trust, User,
};
use ringmesh_base::ids::AccountId;
use ringmesh_config::{
    GLOBAL_ACCOUNT, LeafnodeOptions, ListenerAuth, ListenerCredentials, Options, TlsOptions,
};

/// The authenticator for one connection type.
pub(super) fn authenticator(
    options: &Options,
    accounts: &Arc<Accounts>,
    connection: ConnectionTypes,
) -> Authenticator {
    use ConnectionTypes as C;
    let websocket = options.websocket.as_ref().map(|websocket| &websocket.auth);
    let websocket_tls = options.websocket.as_ref().and_then(|websocket| websocket.tls.as_ref());
    let is_tunnelled = matches!(connection, C::MQTT_WS | C::LEAFNODE_WS);
    let (auth, tls) = if matches!(connection, C::MQTT | C::MQTT_WS)
        && let Some(mqtt) = &options.mqtt
    {
        let tls = mqtt.tls.as_ref();
        (for_clients(options, accounts, Some(&mqtt.auth), tls), tls)
    } else if matches!(connection, C::LEAFNODE | C::LEAFNODE_WS)
        && let Some(leafnodes) = &options.leafnodes
    {
        let tunnel = if is_tunnelled { websocket } else { None };
        (for_leafnodes(options, accounts, leafnodes, tunnel), leafnodes.tls.as_ref())
    } else if connection == C::WEBSOCKET {
        (for_clients(options, accounts, websocket, websocket_tls), None)
    } else {
        (for_clients(options, accounts, None, options.mandatory_tls()), None)
    };
    // If the protocol's own listener needs no credentials, a tunnelled connection still needs the
    // credentials of the WebSocket listener. And if the protocol's own listener verifies client
    // certificates, a tunnelled connection must present a certificate too.
    let auth = if is_tunnelled && !auth.required() {
        for_clients(options, accounts, websocket, websocket_tls)
    } else {
        auth
    };
    auth.with_certificates(CertificatePolicy {
        is_required: is_tunnelled && tls.is_some_and(TlsOptions::requires_certificate),
        maps_users: options.mapped_connection_types().allow(connection),
    })
}

/// Leaf nodes log in with the users of the `leafnodes` block. If that block has no users, they log
/// in like clients, unless an empty list would thereby admit them without a login.
fn for_leafnodes(
    options: &Options,
    accounts: &Arc<Accounts>,
    leafnodes: &LeafnodeOptions,
    tunnel: Option<&ListenerAuth>,
) -> Authenticator {
    let timeout = leafnodes.effective_auth_timeout();
    if leafnodes.users.is_empty() {
        let no_auth_user = tunnel.and_then(|tunnel| tunnel.no_auth_user.clone());
        let own = ListenerAuth { timeout: Some(timeout), no_auth_user, ..ListenerAuth::default() };
        let tls = leafnodes.tls.as_ref();
        let shared = for_clients(options, accounts, Some(&own), tls);
        let is_open = !shared.connect_required() || options.allows_anonymous();
        if !(leafnodes.lists_users && is_open) || tls.is_some_and(TlsOptions::is_whole_login) {
            return shared;
        }
    }
    let users = leafnodes.users.iter().map(|user| User {
        name: user.name.clone(),
        has_nkey: user.has_nkey,
        password: user.password.clone(),
        account: accounts.find(user.account.as_bytes()).unwrap_or_default(),
        rate_limit: user.rate_limit,
        ..User::default()
    });
    Authenticator::new(AuthConfig {
        method: AuthMethod::Users(users.collect()),
        no_auth_user: None,
        allows_anonymous: false,
        permissions: None,
        timeout,
    })
}

/// Builds an authenticator for clients. `own` has the settings of the listener's block. Its user or
/// token applies only if the server has neither an operator nor a user in a list. `tls` is the
/// block that the listener's clients cannot avoid.
fn for_clients(
    options: &Options,
    accounts: &Arc<Accounts>,
    own: Option<&ListenerAuth>,
    tls: Option<&TlsOptions>,
) -> Authenticator {
    let authorization = &options.authorization;
    let no_auth_user = own.and_then(|own| own.no_auth_user.clone());
    let no_auth_user = no_auth_user.or_else(|| options.no_auth_user.clone());
    let users = users(options, accounts, no_auth_user.as_deref());
    let method = match own.and_then(|own| own.credentials.as_ref()) {
        _ if options.operator.is_some() => AuthMethod::Jwts(trust(options, accounts)),
        _ if !users.is_empty() => AuthMethod::Users(users),
        Some(ListenerCredentials::Token(token)) => AuthMethod::Token(token.clone()),
        Some(ListenerCredentials::User(name, password)) => only_user(name, Some(password)),
        None => match (&authorization.token, &authorization.user) {
            (Some(token), _) => AuthMethod::Token(token.clone()),
            (None, Some(name)) => only_user(name, authorization.password.as_ref()),
            (None, None) if options.admits_by_certificate(tls) => AuthMethod::None,
            (None, None) if authorization.lists_users => AuthMethod::Users(users),
            (None, None) => AuthMethod::None,
        },
    };
    let timeout = own.and_then(|own| own.timeout);
    let delegation = delegation(options, accounts);
    let permissions = authorization.permissions.clone();
    // These permissions are for the clients that are in no user list, and so in the global account.
    // The callout decides on all of them but a single `user` that is in `auth_users`.
    let permissions = match &delegation {
        Some(delegation) => delegation.limit(AccountId::GLOBAL, Role::Service, permissions),
        None => permissions,
    };
    let auth = Authenticator::new(AuthConfig {
        method,
        no_auth_user,
        allows_anonymous: options.allows_anonymous(),
        permissions,
        timeout: timeout.unwrap_or(authorization.timeout),
    });
    auth.delegating(delegation)
}

/// Which logins are delegated to the auth callout service, and to which accounts that service may
/// assign them. `None` if no callout is configured.
fn delegation(options: &Options, accounts: &Accounts) -> Option<Delegation> {
    let callout = options.authorization.callout.as_ref()?;
    let find = |name: &str| accounts.find(name.as_bytes());
    let system = options.has_system_account().then_some(options.system_account.as_str());
    let all = options.accounts.iter().map(|account| &*account.name);
    Some(Delegation {
        // If the account is missing, no service receives the requests and clients are rejected.
        account: find(&callout.account).unwrap_or_default(),
        exempt: callout.users.iter().map(|name| (**name).into()).collect(),
        accounts: callout.accounts.iter().filter_map(|name| find(name)).collect(),
        target_accounts: all.chain(system).chain([GLOBAL_ACCOUNT]).filter_map(find).collect(),
    })
}

/// The accounts whose users log in by JWT.
fn trust(options: &Options, accounts: &Arc<Accounts>) -> Trust {
    let Some(operator) = &options.operator else { return Trust::default() };
    Trust::new(Arc::clone(accounts))
        .with_pinned_accounts(operator.pinned_accounts.clone())
        .with_sentinel(operator.sentinel.clone())
}

fn only_user(name: &str, password: Option<&String>) -> AuthMethod {
    let password = password.cloned().unwrap_or_default();
    AuthMethod::User(User { name: name.to_owned(), password, ..User::default() })
}

/// The users of all accounts. Those in the auth callout service's account get the deny entries of
/// their [`Role`].
fn users(options: &Options, accounts: &Accounts, no_auth_user: Option<&str>) -> Vec<User> {
    let delegation = delegation(options, accounts);
    let permissions = |account, user: &ringmesh_config::User| match &delegation {
        Some(delegation) => {
            delegation.limit(account, delegation.role_of(&user.user), user.permissions.clone())
        }
        None => user.permissions.clone(),
    };
    let number = |account: &str| accounts.find(account.as_bytes()).unwrap_or_default();
    let all = options.users().map(|(account, user)| User {
        name: user.user.clone(),
        password: user.password.clone(),
        account: number(account),
        permissions: permissions(number(account), user),
        has_nkey: user.has_nkey,
        connection_types: user.connection_types,
        rate_limit: user.rate_limit,
        // A user who exists only to be mapped from a certificate must not log in by name alone.
        needs_certificate: !user.has_nkey
            && user.password.is_empty()
            && no_auth_user != Some(&user.user)
            && options.maps_certificates_to(user),
    });
    all.collect()
}
