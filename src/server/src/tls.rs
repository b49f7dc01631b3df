//! Loads the certificates and keys of all `tls` blocks, and builds an acceptor or connector for
//! each kind of connection.
//!
//! They are loaded as one set, at startup, on a reload and when their files change. If any file is
//! invalid, the whole set is rejected, and a running server keeps its old certificates.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use data_encoding::HEXLOWER;
use ringmesh_config::{
    HandshakeFirst, LeafRemote, Options, Resolver, RouteUrl, TlsOptions, TlsVersion,
};
use ringmesh_conn::ClientTls;
use ringmesh_conn::peer::OutboundTls;
use ringmesh_conn::route::RouteTls;
use ringmesh_ring::WallTime;
use ringmesh_transport::tls::user::ServerNames;
use ringmesh_transport::tls::{
    self, Chain, ChainError, Identity, TlsAcceptor, TlsConnector, TlsFileError,
};

use super::certificate_watch::{Fingerprint, blocks};
use super::revocation::stapling::{Audience, Plan, Staples};

/// Certificates, by kind of connection.
#[derive(Clone, Default)]
pub(super) struct Certificates {
    /// Routes.
    pub(super) routes: Option<Arc<RouteTls>>,
    /// NATS clients.
    pub(super) clients: Option<Arc<ClientTls>>,
    /// WebSocket clients.
    pub(super) websockets: Option<Arc<ClientTls>>,
    /// MQTT clients.
    pub(super) mqtt: Option<Arc<ClientTls>>,
    /// Inbound leaf nodes.
    pub(super) leafnodes: Option<Arc<ClientTls>>,
    /// Inbound and outbound gateways.
    pub(super) gateways: Option<(Arc<ClientTls>, OutboundTls)>,
    /// Outbound gateways with a `tls` block of their own, by cluster name.
    pub(super) gateway_remotes: BTreeMap<String, OutboundTls>,
    /// Leaf node remotes, in configuration order.
    pub(super) hubs: Vec<OutboundTls>,
    /// The proxies of those remotes, where they have a `tls` block.
    pub(super) hub_proxies: Vec<Option<TlsConnector>>,
    /// The account server, if `resolver_tls` is set or its URL is `https`.
    pub(super) resolver: Option<TlsConnector>,
    /// HTTPS monitoring.
    pub(super) monitor: Option<TlsAcceptor>,
    /// Identifies the state of the files when they were read, so that a change is noticed. `None`
    /// if there are no files.
    pub(super) fingerprint: Option<Fingerprint>,
    /// Keeps the OCSP staples of these certificates current.
    pub(super) staples: Staples,
    /// The content of each `cert_file`.
    chains: BTreeMap<String, Chain>,
}

/// Why new files do not replace the certificates in use.
pub(super) struct Rejection {
    pub(super) reason: String,
    /// When the files may be accepted: a certificate becomes valid, or its responder may be back.
    pub(super) retry_at: Option<WallTime>,
}

impl Certificates {
    /// Reads the files that the options name. [`activate`](Self::activate) must follow before use.
    ///
    /// # Errors
    /// A file is missing or invalid.
    pub(super) fn read(options: &Options) -> Result<Self, String> {
        let websocket = options.websocket.as_ref().and_then(|websocket| {
            let tls = websocket.tls.clone()?;
            let timeout = tls.timeout.min(websocket.handshake_timeout.unwrap_or(Duration::MAX));
            Some(TlsOptions { timeout, ..tls })
        });
        let mqtt = options.mqtt.as_ref().and_then(|mqtt| mqtt.tls.as_ref());
        // `allow_non_tls` is usually set for NATS clients, and must not let MQTT's avoid a login.
        let is_mqtt_optional =
            options.allow_non_tls && !mqtt.is_some_and(TlsOptions::requires_certificate);
        let leafnodes = options.leafnodes.as_ref().and_then(|leafnodes| leafnodes.tls.as_ref());
        Ok(Self {
            // The fingerprint is taken first, so that a change during the reads below causes
            // another reload.
            fingerprint: Fingerprint::read(options),
            staples: Staples::default(),
            chains: chains(options),
            routes: routes(options)?,
            clients: clients(options.tls.as_ref(), options.allow_non_tls)?,
            websockets: clients(websocket.as_ref(), false)?,
            mqtt: clients(mqtt, is_mqtt_optional)?,
            leafnodes: clients(leafnodes, false)?,
            gateways: gateways(options)?,
            gateway_remotes: gateway_remotes(options)?,
            hubs: options.leaf_remotes.iter().map(hub).collect::<Result<_, _>>()?,
            hub_proxies: options.leaf_remotes.iter().map(hub_proxy).collect::<Result<_, _>>()?,
            resolver: resolver(options)?,
            monitor: monitor(options)?,
        })
    }

    /// Logs the warnings, and gets the OCSP staples. `earlier` is the set that this one replaces.
    /// The responders have the time `patience` for certificates that are new.
    ///
    /// # Errors
    /// A certificate that needs a staple gets none.
    pub(super) fn activate(
        mut self,
        options: &Options,
        earlier: Option<&Self>,
        patience: Duration,
    ) -> Result<Self, String> {
        let plan = Plan::new(self.identities(), &options.stapling)?;
        for warning in warnings(options, &plan) {
            tracing::warn!("{warning}");
        }
        self.staples = plan.start(earlier.map(|earlier| &earlier.staples), patience)?;
        Ok(self)
    }

    /// The warnings that [`activate`](Self::activate) would log.
    ///
    /// # Errors
    /// It would fail, whatever the responders say.
    pub(super) fn warnings(&self, options: &Options) -> Result<Vec<String>, String> {
        let plan = Plan::new(self.identities(), &options.stapling)?;
        Ok(warnings(options, &plan).into_iter().collect())
    }

    /// The certificates that may get a staple.
    fn identities(&self) -> impl Iterator<Item = (&Identity, Audience)> {
        let mut all: Vec<(&[Identity], Audience)> = Vec::new();
        let clients = [&self.clients, &self.websockets, &self.mqtt].into_iter().flatten();
        let acceptors = clients.map(|tls| &tls.acceptor).chain(&self.monitor);
        all.extend(acceptors.map(|acceptor| (acceptor.identities(), Audience::Clients)));
        all.extend(
            self.leafnodes.iter().map(|tls| (tls.acceptor.identities(), Audience::LeafNodes)),
        );
        if let Some(routes) = &self.routes {
            all.push((routes.acceptor.identities(), Audience::Routes));
            all.push((routes.connector.identities(), Audience::Routes));
        }
        let inbound = self.gateways.iter().map(|(inbound, _)| inbound.acceptor.identities());
        let outbound =
            self.gateways.iter().map(|(_, outbound)| outbound).chain(self.gateway_remotes.values());
        let outbound = outbound.flat_map(|tls| &tls.connector).map(TlsConnector::identities);
        all.extend(inbound.chain(outbound).map(|identities| (identities, Audience::Gateways)));
        all.into_iter().flat_map(|(identities, audience)| {
            identities.iter().map(move |identity| (identity, audience))
        })
    }

    /// Reads and activates the certificates that replace these.
    ///
    /// # Errors
    /// As [`read`](Self::read), and if a changed chain is malformed, expired or not yet valid at
    /// `now`. An unchanged chain is not checked, or one expired certificate would block the renewal
    /// of all others.
    pub(super) fn renew(
        &self,
        options: &Options,
        now: WallTime,
        patience: Duration,
    ) -> Result<Self, Rejection> {
        let renewed = Self::read(options).map_err(|reason| Rejection { reason, retry_at: None })?;
        let seconds = now.since_epoch().as_secs().cast_signed();
        for (file, chain) in &renewed.chains {
            if self.chains.get(file) != Some(chain)
                && let Err(error) = chain.check(seconds)
            {
                let retry_at = match error {
                    ChainError::NotYetValid(_, at) => u32::try_from(at.timestamp()).ok(),
                    ChainError::Malformed(_) | ChainError::Expired(..) => None,
                };
                let retry_at = retry_at
                    .map(|seconds| WallTime::UNIX_EPOCH + Duration::from_secs(seconds.into()));
                return Err(Rejection { reason: format!("tls: {file}: {error}"), retry_at });
            }
        }
        let retry_at = Some(now + STAPLE_RETRY_INTERVAL);
        renewed
            .activate(options, Some(self), patience)
            .map_err(|reason| Rejection { reason, retry_at })
    }
}

/// How long a reload waits for the staples of new certificates. The control thread does nothing
/// else meanwhile, but whoever has asked for the reload needs its result.
pub(super) const RELOAD_PATIENCE: Duration = Duration::from_secs(5);

/// When to load changed files again, if their certificates have got no staple.
const STAPLE_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The warnings about the files, each once, although blocks often share their files.
fn warnings(options: &Options, plan: &Plan<'_>) -> BTreeSet<String> {
    let bundles: BTreeSet<&Path> =
        blocks(options).filter_map(|tls| tls.ca_file.as_ref()).map(Path::new).collect();
    // A pipe can be read only once.
    let bundles = bundles.into_iter().filter(|file| file.is_file());
    bundles.flat_map(tls::damaged_authorities).chain(plan.warnings.iter().cloned()).collect()
}

/// Reads the certificate chains by path. Omits unreadable files, which the acceptors and connectors
/// report.
fn chains(options: &Options) -> BTreeMap<String, Chain> {
    let files =
        blocks(options).flat_map(|tls| &tls.certificates).map(|pair| Path::new(&pair.cert_file));
    // Skip anything but regular files. A pipe can be read only once, and the acceptor or connector
    // needs that read.
    let files = files.filter(|file| file.is_file());
    files.filter_map(|file| Some((file.display().to_string(), Chain::read(file).ok()?))).collect()
}

fn resolver(options: &Options) -> Result<Option<TlsConnector>, String> {
    let is_secure =
        |resolver: &Resolver| matches!(resolver, Resolver::Url(url) if url.scheme == "https");
    // `resolver_tls` also applies to an `http` URL, which may redirect to `https`.
    let operator = (options.operator.as_ref())
        .filter(|operator| is_secure(&operator.resolver) || operator.resolver_tls.is_some());
    let tls = operator.map(|operator| files(&operator.resolver_tls.clone().unwrap_or_default()));
    tls.map(|tls| TlsConnector::new(&tls).map_err(|error| error.to_string())).transpose()
}

fn monitor(options: &Options) -> Result<Option<TlsAcceptor>, String> {
    if options.https_port.is_none() {
        return Ok(None);
    }
    let files = options.tls.as_ref().and_then(for_transport);
    let files = files.ok_or("Can't start monitoring: TLS cert and key required for HTTPS")?;
    // nats-server asks for a client certificate here only if some block has `ocsp_peer`.
    let verify = checks_revocation(options)
        && options.tls.as_ref().is_some_and(|tls| tls.verify.is_required());
    TlsAcceptor::for_clients(&files, verify.into()).map(Some).map_err(|error| error.to_string())
}

/// Whether any `tls` block has `ocsp_peer`.
pub(super) fn checks_revocation(options: &Options) -> bool {
    blocks(options).any(|tls| tls.ocsp_peer.is_some())
}

fn clients(tls: Option<&TlsOptions>, is_optional: bool) -> Result<Option<Arc<ClientTls>>, String> {
    let Some(tls) = tls else { return Ok(None) };
    let files = for_transport(tls).ok_or("TLS for clients needs cert_file and key_file")?;
    let acceptor =
        TlsAcceptor::for_clients(&files, tls.verify).map_err(|error| error.to_string())?;
    Ok(Some(Arc::new(ClientTls {
        acceptor,
        timeout: tls.timeout,
        first: tls.handshake_first,
        is_optional,
        maps_users: tls.verify_and_map,
        rate: tls.connection_rate_limit,
        not_after: files.not_after(),
        pins: files.pinned_certs,
    })))
}

fn routes(options: &Options) -> Result<Option<Arc<RouteTls>>, String> {
    let Some(cluster) = &options.cluster else { return Ok(None) };
    let Some(tls) = &cluster.tls else { return Ok(None) };
    let user = cluster.authorization.as_ref().map(|login| &login.user);
    let options = for_transport(tls).ok_or("TLS for routes needs cert_file and key_file")?;
    let failed = |error: TlsFileError| error.to_string();
    Ok(Some(Arc::new(RouteTls {
        acceptor: TlsAcceptor::new(&options).map_err(failed)?,
        connector: TlsConnector::new(&options).map_err(failed)?,
        timeout: tls.timeout,
        not_after: options.not_after(),
        pins: options.pinned_certs,
        names: server_names(tls, user, cluster.routes.iter()),
    })))
}

/// The names that the certificate of an inbound route or gateway must have, if the `tls` block
/// identifies servers by their certificates instead of by passwords.
pub(super) fn server_names<'a>(
    tls: &TlsOptions,
    user: Option<&String>,
    urls: impl Iterator<Item = &'a RouteUrl>,
) -> Option<ServerNames> {
    tls.maps_servers().then(|| ServerNames {
        user: if tls.verify_and_map { user.cloned() } else { None },
        hosts: if tls.checks_known_urls {
            urls.map(|url| url.host.clone()).collect()
        } else {
            Vec::new()
        },
    })
}

/// Builds the connectors of the remote gateways that have their own `tls` block. A remote without
/// `pinned_certs` inherits the pins of the `gateway` block.
fn gateway_remotes(options: &Options) -> Result<BTreeMap<String, OutboundTls>, String> {
    let Some(gateway) = &options.gateway else { return Ok(BTreeMap::new()) };
    let mut remotes = BTreeMap::new();
    for remote in &gateway.remotes {
        let Some(mut tls) = remote.tls.clone() else { continue };
        if tls.pinned_certs.is_empty()
            && let Some(shared) = &gateway.tls
        {
            tls.pinned_certs.clone_from(&shared.pinned_certs);
        }
        remotes.insert(remote.name.clone(), outbound_gateway(&tls)?);
    }
    Ok(remotes)
}

fn outbound_gateway(tls: &TlsOptions) -> Result<OutboundTls, String> {
    Ok(OutboundTls {
        connector: Ok(TlsConnector::new(&files(tls)).map_err(|error| error.to_string())?),
        is_required: true,
        handshake_first: true,
        timeout: tls.timeout,
        name: String::new(),
    })
}

/// Gateways use mutual TLS, with the handshake first.
fn gateways(options: &Options) -> Result<Option<(Arc<ClientTls>, OutboundTls)>, String> {
    let tls = options.gateway.as_ref().and_then(|gateway| gateway.tls.as_ref());
    let Some(tls) = tls else { return Ok(None) };
    let files = for_transport(tls).ok_or("TLS for gateways needs cert_file and key_file")?;
    let failed = |error: TlsFileError| error.to_string();
    let inbound = ClientTls {
        acceptor: TlsAcceptor::new(&files).map_err(failed)?,
        timeout: tls.timeout,
        first: HandshakeFirst::Yes,
        is_optional: false,
        maps_users: false,
        rate: 0,
        not_after: files.not_after(),
        pins: files.pinned_certs.clone(),
    };
    Ok(Some((Arc::new(inbound), outbound_gateway(tls)?)))
}

/// TLS for a leaf node remote. Without a `tls` block the system CAs are used, and a failure to load
/// them is deferred until TLS is needed.
fn hub(remote: &LeafRemote) -> Result<OutboundTls, String> {
    let tls = remote.tls.clone().unwrap_or_default();
    let connector = TlsConnector::new(&files(&tls)).map_err(|error| error.to_string());
    if let (Some(_), Err(error)) = (&remote.tls, &connector) {
        return Err(error.clone());
    }
    Ok(OutboundTls {
        connector,
        is_required: remote.tls.is_some(),
        handshake_first: tls.handshake_first != HandshakeFirst::No,
        timeout: tls.timeout,
        name: String::new(),
    })
}

fn hub_proxy(remote: &LeafRemote) -> Result<Option<TlsConnector>, String> {
    let tls = remote.proxy.as_ref().and_then(|proxy| proxy.tls.as_ref());
    tls.map(|tls| TlsConnector::new(&files(tls)).map_err(|error| error.to_string())).transpose()
}

/// Converts to transport options; `None` without a certificate.
fn for_transport(tls: &TlsOptions) -> Option<tls::TlsOptions> {
    (!tls.certificates.is_empty()).then(|| files(tls))
}

/// Converts to transport options, with empty paths if there is no certificate.
fn files(tls: &TlsOptions) -> tls::TlsOptions {
    let mut files = tls
        .certificates
        .iter()
        .map(|files| (PathBuf::from(&files.cert_file), PathBuf::from(&files.key_file)));
    let (cert_file, key_file) = files.next().unwrap_or_default();
    tls::TlsOptions {
        cert_file,
        key_file,
        others: files.collect(),
        ca_file: tls.ca_file.as_ref().map(Into::into),
        insecure: tls.insecure,
        min_version: match tls.min_version {
            TlsVersion::Tls12 => tls::TlsVersion::V1_2,
            TlsVersion::Tls13 => tls::TlsVersion::V1_3,
        },
        pinned_certs: tls.pinned_certs.iter().map(|pin| HEXLOWER.encode(pin)).collect(),
        timeout: tls.timeout,
        cipher_suites: tls.cipher_suites.clone(),
        curves: tls.curve_preferences.clone(),
        ocsp_peer: tls.ocsp_peer,
    }
}
