//! The verbs of the protocol, with their usage and help texts. The broker's error messages and the shell's help are
//! built from this table.

/// The type of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Verb {
    /// Creates a topic.
    Register,
    /// Appends one record.
    Put,
    /// Reads the next record and advances a cursor.
    Get,
    /// Describes a topic.
    State,
    /// Returns the node's metrics.
    Metrics,
    /// Appends records as one atomic batch.
    Append,
    /// Reads records by offset.
    Fetch,
    /// Locks and reads records for a share group.
    Take,
    /// Acknowledges records that the connection has taken.
    Ack,
    /// Describes a share group.
    ShareGroup,
    /// Sets a group's cursor.
    Seek,
    /// Lists the groups of a topic.
    Groups,
    /// Deletes a group.
    DeleteGroup,
    /// Lists the topics.
    Topics,
    /// Deletes a topic.
    Delete,
    /// Decommissions a node.
    Leave,
    /// Shows or raises the cluster's feature level.
    Cluster,
    /// Checks that the broker responds.
    Ping,
}

impl Verb {
    /// All verbs, in the order of the documentation.
    pub const ALL: [Verb; 18] = [
        Verb::Register,
        Verb::Put,
        Verb::Get,
        Verb::State,
        Verb::Metrics,
        Verb::Append,
        Verb::Fetch,
        Verb::Take,
        Verb::Ack,
        Verb::ShareGroup,
        Verb::Seek,
        Verb::Groups,
        Verb::DeleteGroup,
        Verb::Topics,
        Verb::Delete,
        Verb::Leave,
        Verb::Cluster,
        Verb::Ping,
    ];

    /// Returns the verb as it appears in a request.
    pub fn name(self) -> &'static str {
        self.describe().0
    }

    /// Returns the syntax of the verb and its arguments.
    pub fn usage(self) -> &'static str {
        self.describe().1
    }

    /// Returns a one-line description.
    pub fn help(self) -> &'static str {
        self.describe().2
    }

    /// Finds a verb by its exact name.
    pub fn from_name(name: &str) -> Option<Verb> {
        Verb::ALL.into_iter().find(|verb| verb.name() == name)
    }

    fn describe(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Verb::Register => ("REGISTER", "REGISTER <topic> [key=value …]", "create a topic if it does not exist"),
            Verb::Put => ("PUT", "PUT <topic> <payload>", "append one record"),
            Verb::Get => ("GET", "GET <topic> [group]", "read the next record and advance the cursor"),
            Verb::State => ("STATE", "STATE <topic>", "show a topic's segments, leaders and settings"),
            Verb::Metrics => ("METRICS", "METRICS", "show the node's metrics"),
            Verb::Append => ("APPEND", "APPEND <topic>\\n<records>", "append records as one atomic batch"),
            Verb::Fetch => (
                "FETCH",
                "FETCH <topic> <offset> <max records> [max bytes [wait ms]]",
                "read by offset, without moving a cursor",
            ),
            Verb::Take => {
                ("TAKE", "TAKE <topic> <group> <max records> [wait ms]", "lock and read records for a share group")
            }
            Verb::Ack => (
                "ACK",
                "ACK <topic>/<partition> <group> accept|release|reject|renew <offsets>",
                "acknowledge records that this connection has taken",
            ),
            Verb::ShareGroup => ("SHARE-GROUP", "SHARE-GROUP <group>", "show a share group's members and locks"),
            Verb::Seek => ("SEEK", "SEEK <topic> <group> <offset|first|last|time=ms>", "set a group's offset"),
            Verb::Groups => ("GROUPS", "GROUPS [topic]", "list the groups of a topic, or all, with their lag"),
            Verb::DeleteGroup => {
                ("DELETE-GROUP", "DELETE-GROUP <topic> <group>", "delete a consumer group and its offset")
            }
            Verb::Topics => ("TOPICS", "TOPICS", "list the topics"),
            Verb::Delete => ("DELETE", "DELETE <topic>", "delete a topic and its records"),
            Verb::Leave => ("LEAVE", "LEAVE <node id> [lost]", "move a node's replicas, then remove the node"),
            Verb::Cluster => (
                "CLUSTER",
                "CLUSTER status|upgrade [level]|repair <topic> <offset> [accept-loss]|accept-loss|accept-transaction-loss",
                "show the problems, raise the feature level, verify an object, or accept a loss",
            ),
            Verb::Ping => ("PING", "PING", "check that the broker responds"),
        }
    }
}
