//! The contents of the PEM files, which are kept to notice when they change.

use std::path::{Path, PathBuf};

use super::{CA_FILE, KeyPairPaths, NODE_CERTIFICATE_FILE, NODE_KEY_FILE, TlsPaths};
use crate::secret::read_file;
use crate::{Secret, SecurityError};

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct PemFile {
    pub(crate) path: PathBuf,
    pub(crate) contents: Secret,
}

impl PemFile {
    pub(crate) fn read(path: &Path) -> Result<Self, SecurityError> {
        Ok(PemFile { path: path.to_owned(), contents: Secret::new(read_file(path)?) })
    }

    /// Returns an error that consists of the path and `problem`.
    #[cfg(feature = "crypto")]
    pub(crate) fn error(&self, problem: &str) -> SecurityError {
        SecurityError(format!("{} {problem}", self.path.display()))
    }
}

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct KeyPairFiles {
    pub(crate) certificate: PemFile,
    pub(crate) key: PemFile,
}

impl KeyPairFiles {
    pub(crate) fn read(KeyPairPaths { certificate, key }: &KeyPairPaths) -> Result<Self, SecurityError> {
        let certificate = PemFile::read(certificate)?;
        Ok(KeyPairFiles { certificate, key: PemFile { path: key.clone(), contents: Secret::read_private(key)? } })
    }
}

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct NodeFiles {
    pub(crate) ca: PemFile,
    pub(crate) node: KeyPairFiles,
    pub(crate) listener: Option<KeyPairFiles>,
    pub(crate) client_ca: Option<PemFile>,
}

/// Files that are replaced together, and independently of the others.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    /// The node's pair, and the CA that must have issued it.
    Node,
    Listener,
    ClientCa,
}

impl Part {
    pub(super) const ALL: [Part; 3] = [Part::Node, Part::Listener, Part::ClientCa];
}

impl NodeFiles {
    pub(super) fn read(paths: &TlsPaths) -> Result<Self, SecurityError> {
        let (ca, node) = read_directory(&paths.dir)?;
        let files = NodeFiles { ca, node, listener: None, client_ca: None };
        files.with_current(Part::Listener, paths)?.with_current(Part::ClientCa, paths)
    }

    /// Replaces one part with what its files hold now.
    pub(super) fn with_current(mut self, part: Part, paths: &TlsPaths) -> Result<Self, SecurityError> {
        match part {
            Part::Node => (self.ca, self.node) = read_directory(&paths.dir)?,
            Part::Listener => self.listener = paths.listener.as_ref().map(KeyPairFiles::read).transpose()?,
            Part::ClientCa => self.client_ca = paths.client_ca.as_deref().map(PemFile::read).transpose()?,
        }
        Ok(self)
    }
}

fn read_directory(dir: &Path) -> Result<(PemFile, KeyPairFiles), SecurityError> {
    let node = KeyPairPaths { certificate: dir.join(NODE_CERTIFICATE_FILE), key: dir.join(NODE_KEY_FILE) };
    Ok((PemFile::read(&dir.join(CA_FILE))?, KeyPairFiles::read(&node)?))
}
