//! The contents of the PEM files, which are kept to notice when they change.

use std::path::{Path, PathBuf};

use super::{CA_FILE, KeyPairPaths, NODE_CERTIFICATE_FILE, NODE_KEY_FILE, TlsPaths};
use crate::secret::read_file;
use crate::{Secret, SecurityError};

#[derive(PartialEq, Eq)]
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

#[derive(PartialEq, Eq)]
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

#[derive(PartialEq, Eq)]
pub(crate) struct NodeFiles {
    pub(crate) ca: PemFile,
    pub(crate) node: KeyPairFiles,
    pub(crate) listener: Option<KeyPairFiles>,
    pub(crate) client_ca: Option<PemFile>,
}

impl NodeFiles {
    pub(super) fn read(TlsPaths { dir, listener, client_ca }: &TlsPaths) -> Result<Self, SecurityError> {
        let node = KeyPairPaths { certificate: dir.join(NODE_CERTIFICATE_FILE), key: dir.join(NODE_KEY_FILE) };
        Ok(NodeFiles {
            ca: PemFile::read(&dir.join(CA_FILE))?,
            node: KeyPairFiles::read(&node)?,
            listener: listener.as_ref().map(KeyPairFiles::read).transpose()?,
            client_ca: client_ca.as_deref().map(PemFile::read).transpose()?,
        })
    }
}
