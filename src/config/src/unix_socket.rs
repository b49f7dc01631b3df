//! `unix_socket`, at the top level for clients and in the `leafnodes` block.

use ringmesh_base::duration::quote;

use super::keys::{ConfigReader, decode};
use super::syntax::tree::{ConfigError, Node, Value};

/// The size of `sun_path`, less its terminator.
const PATH_LEN_MAX: usize = 107;
/// The server's user and group may connect.
const MODE_DEFAULT: u32 = 0o660;

/// A Unix socket to listen on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnixSocket {
    /// `path`: absolute, or relative to the working directory.
    pub path: String,
    /// `mode`: the permission bits of the file. Connecting needs write permission.
    pub mode: u32,
}

impl UnixSocket {
    /// A socket with the default mode.
    pub(super) fn parse(path: &str) -> Result<Self, String> {
        if path.is_empty() || path.contains('\0') {
            return Err("a Unix socket needs the path of a file".into());
        }
        if path.len() > PATH_LEN_MAX {
            return Err(format!(
                "the Unix socket path {} is longer than {PATH_LEN_MAX} bytes: use a shorter one",
                quote(path)
            ));
        }
        Ok(Self { path: path.to_owned(), mode: MODE_DEFAULT })
    }
}

impl ConfigReader {
    /// Reads a path, or a block with `path` and `mode`.
    pub(super) fn unix_socket(&mut self, node: &Node) -> Option<UnixSocket> {
        let mut path = node;
        let mut mode = MODE_DEFAULT;
        for (key, value) in node.entries() {
            match key.to_lowercase().as_str() {
                "path" => path = value,
                "mode" => mode = self.take(file_mode(value)).unwrap_or(mode),
                name => self.unknown(key, name, value, &[]),
            }
        }
        let text: String = match path.value {
            Value::Map(_) => String::new(),
            _ => self.take(decode(path))?,
        };
        let socket = self.take(UnixSocket::parse(&text).map_err(|text| path.error(text)))?;
        Some(UnixSocket { mode, ..socket })
    }
}

/// Parses octal digits as `chmod` does, whether or not they are quoted.
fn file_mode(node: &Node) -> Result<u32, ConfigError> {
    let digits = match &node.value {
        Value::Integer(number) => number.to_string(),
        _ => decode(node)?,
    };
    let mode = u32::from_str_radix(&digits, 8).ok().filter(|mode| *mode <= 0o777);
    mode.ok_or_else(|| node.error("mode must be octal permission bits, such as \"0660\""))
}
