//! Where a client gets its OAuth tokens.

use std::path::PathBuf;
use std::sync::Arc;
use std::{fmt, fs, io};

use walrus_security::Secret;

/// Supplies the token for each login. The client asks for one whenever it connects, and again before the first request
/// in the second half of a session. Cheap to clone.
#[derive(Clone)]
pub struct TokenSource(Arc<dyn Fn() -> io::Result<String> + Send + Sync>);

impl TokenSource {
    /// Calls `fetch` for each token, on the thread that sends a request.
    pub fn new(fetch: impl Fn() -> io::Result<String> + Send + Sync + 'static) -> Self {
        TokenSource(Arc::new(fetch))
    }

    /// Reads each token from a file that another program keeps current, as Kubernetes does for a service account.
    pub fn file(path: impl Into<PathBuf>) -> Self {
        let path: PathBuf = path.into();
        Self::new(move || {
            let explain = |error| io::Error::other(format!("failed to read the token in {}: {error}", path.display()));
            fs::read_to_string(&path).map_err(explain)
        })
    }

    /// Returns the current token, without surrounding white space.
    ///
    /// # Errors
    /// That of the source, or `InvalidInput` unless the token is one word of printable ASCII characters.
    pub fn fetch(&self) -> io::Result<Secret> {
        let text = Secret::new((self.0)()?);
        let token = text.expose().trim_ascii();
        if token.is_empty() || !token.iter().all(u8::is_ascii_graphic) {
            let problem = "the token is empty or contains spaces; supply only the JWT itself";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, problem));
        }
        Ok(Secret::new(token))
    }
}

impl fmt::Debug for TokenSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokenSource").finish_non_exhaustive()
    }
}
