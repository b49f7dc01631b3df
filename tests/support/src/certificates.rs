//! Certificates for route TLS, written to a directory of the caller.

use std::path::{Path, PathBuf};

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};

/// A throwaway CA.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// The CA certificate.
    pub file: PathBuf,
}

impl Authority {
    pub fn new(dir: &Path, name: &str) -> Self {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let file = dir.join(format!("{name}.pem"));
        std::fs::write(&file, params.self_signed(&key).unwrap().pem()).unwrap();
        Self { issuer: Issuer::new(params, key), file }
    }

    /// Issues a certificate for `hosts`; returns a `tls` block that presents it and trusts this CA.
    pub fn tls(&self, dir: &Path, name: &str, hosts: &[&str]) -> String {
        let key = KeyPair::generate().unwrap();
        let hosts: Vec<_> = hosts.iter().map(|host| (*host).to_owned()).collect();
        let mut params = CertificateParams::new(hosts).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        let (cert_file, key_file) =
            (dir.join(format!("{name}-cert.pem")), dir.join(format!("{name}-key.pem")));
        std::fs::write(&cert_file, certificate.pem()).unwrap();
        std::fs::write(&key_file, key.serialize_pem()).unwrap();
        format!(
            "tls {{ cert_file: {cert_file:?}, key_file: {key_file:?}, ca_file: {:?}, timeout: 5 }}",
            self.file
        )
    }
}

/// One `tls` block per self-signed certificate; each block trusts all of the certificates.
pub fn self_signed(dir: &Path, count: usize, hosts: &[&str]) -> Vec<String> {
    let all = dir.join("all.pem");
    let mut trusted = String::new();
    let blocks = (0..count).map(|number| {
        let key = KeyPair::generate().unwrap();
        let hosts: Vec<_> = hosts.iter().map(|host| (*host).to_owned()).collect();
        let mut params = CertificateParams::new(hosts).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, format!("own-{number}"));
        let certificate = params.self_signed(&key).unwrap().pem();
        trusted.push_str(&certificate);
        let [cert_file, key_file] =
            ["cert", "key"].map(|what| dir.join(format!("own-{number}-{what}.pem")));
        std::fs::write(&cert_file, certificate).unwrap();
        std::fs::write(&key_file, key.serialize_pem()).unwrap();
        format!("tls {{ cert_file: {cert_file:?}, key_file: {key_file:?}, ca_file: {all:?}, timeout: 5 }}")
    });
    let blocks = blocks.collect();
    std::fs::write(&all, trusted).unwrap();
    blocks
}
