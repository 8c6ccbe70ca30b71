//! TLS, logins and access control.
