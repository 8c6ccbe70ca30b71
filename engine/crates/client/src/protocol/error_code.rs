//! The stable codes of `ERR` replies. The table in `docs/reference/protocol.md` is generated from this file.

use std::fmt;
use std::fmt::Write as _;
use std::str::FromStr;

/// Whether a failed request can be retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Retry {
    /// Nothing was stored; the same request may succeed later.
    Safe,
    /// The request may have been executed, so a retry may store its records twice.
    MayRepeat,
    /// The same request will fail again until something else changes.
    FailsAgain,
}

impl fmt::Display for Retry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Retry::Safe => "safe",
            Retry::MayRepeat => "may store twice",
            Retry::FailsAgain => "fails again",
        })
    }
}

/// Why a request failed. The names are stable, so clients can rely on them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ErrorCode {
    /// The request is malformed.
    BadRequest,
    /// The frame exceeds the size limit.
    FrameTooLarge,
    /// The topic does not exist.
    UnknownTopic,
    /// The topic exists with different settings.
    TopicExists,
    /// The offset is below the log start offset or beyond the high watermark.
    OffsetOutOfRange,
    /// There is currently no quorum or no leader.
    NotReady,
    /// The request timed out, and its outcome is unknown.
    Timeout,
    /// No space left on the device.
    DiskFull,
    /// The stored data is corrupt.
    Corrupt,
    /// A memory or connection limit was reached.
    Overloaded,
    /// An internal error in the broker.
    Internal,
    /// The client has not logged in, or its login has failed.
    Unauthenticated,
    /// No ACL allows the request.
    Forbidden,
    /// The connection does not hold a record that it acknowledges.
    InvalidRecordState,
}

impl ErrorCode {
    /// All codes, in the order of the documentation.
    pub const ALL: [ErrorCode; 14] = [
        ErrorCode::BadRequest,
        ErrorCode::FrameTooLarge,
        ErrorCode::UnknownTopic,
        ErrorCode::TopicExists,
        ErrorCode::OffsetOutOfRange,
        ErrorCode::NotReady,
        ErrorCode::Timeout,
        ErrorCode::DiskFull,
        ErrorCode::Corrupt,
        ErrorCode::Overloaded,
        ErrorCode::Internal,
        ErrorCode::Unauthenticated,
        ErrorCode::Forbidden,
        ErrorCode::InvalidRecordState,
    ];

    /// Returns the code as it appears in a reply.
    pub fn name(self) -> &'static str {
        self.describe().0
    }

    /// Returns the description used in the documentation.
    pub fn meaning(self) -> &'static str {
        self.describe().2
    }

    /// Returns whether the request can be retried.
    pub fn retry(self) -> Retry {
        self.describe().1
    }

    fn describe(self) -> (&'static str, Retry, &'static str) {
        match self {
            ErrorCode::BadRequest => (
                "BadRequest",
                Retry::FailsAgain,
                "The request is malformed: verb, arguments, topic name or record list. Nothing was stored.",
            ),
            ErrorCode::FrameTooLarge => (
                "FrameTooLarge",
                Retry::FailsAgain,
                "The frame exceeds `--max-frame-bytes`. Nothing was stored; the connection is closed.",
            ),
            ErrorCode::UnknownTopic => {
                ("UnknownTopic", Retry::FailsAgain, "There is no such topic. `REGISTER` it first.")
            }
            ErrorCode::TopicExists => (
                "TopicExists",
                Retry::FailsAgain,
                "The topic already exists with different settings. Nothing was changed.",
            ),
            ErrorCode::OffsetOutOfRange => (
                "OffsetOutOfRange",
                Retry::FailsAgain,
                "The offset is outside the log. The message begins with the first retained offset; resume from there.",
            ),
            ErrorCode::NotReady => {
                ("NotReady", Retry::Safe, "There is currently no quorum or no leader. Nothing was stored.")
            }
            ErrorCode::Timeout => {
                ("Timeout", Retry::MayRepeat, "The request timed out. The records *may* have been stored.")
            }
            ErrorCode::DiskFull => (
                "DiskFull",
                Retry::Safe,
                "The disk or a quota is full. Nothing was stored. Reads continue; writes resume when there is space.",
            ),
            ErrorCode::Corrupt => (
                "Corrupt",
                Retry::FailsAgain,
                "The records are corrupt and no intact copy is available. This ends when they are repaired, or \
                 when an operator accepts their loss.",
            ),
            ErrorCode::Overloaded => (
                "Overloaded",
                Retry::Safe,
                "A memory or connection limit was reached. Nothing was stored; retry later.",
            ),
            ErrorCode::Internal => (
                "Internal",
                Retry::MayRepeat,
                "An internal error; see the broker's log. A write *may* have been stored.",
            ),
            ErrorCode::Unauthenticated => (
                "Unauthenticated",
                Retry::FailsAgain,
                "The client has not logged in, its login has failed or its session has ended. Nothing was stored.",
            ),
            ErrorCode::Forbidden => {
                ("Forbidden", Retry::FailsAgain, "No ACL allows this user to make the request. Nothing was stored.")
            }
            ErrorCode::InvalidRecordState => (
                "InvalidRecordState",
                Retry::FailsAgain,
                "The connection does not hold a record of the `ACK`; its lock may have expired. Nothing was changed.",
            ),
        }
    }
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for ErrorCode {
    type Err = ();

    fn from_str(name: &str) -> Result<Self, ()> {
        ErrorCode::ALL.into_iter().find(|code| code.name() == name).ok_or(())
    }
}

/// Renders the error table of `docs/reference/protocol.md` in Markdown.
pub fn markdown_table() -> String {
    let mut table = String::from("| code | same request again | meaning |\n|---|---|---|\n");
    for code in ErrorCode::ALL {
        // Writing to a `String` cannot fail.
        let _ = writeln!(table, "| `{code}` | {} | {} |", code.retry(), code.meaning());
    }
    table
}
