//! `DescribeConfigs`, `AlterConfigs` and `IncrementalAlterConfigs`; [`walrus_broker::settings`] defines the settings.

use std::collections::HashSet;
use std::sync::Arc;

use walrus_broker::settings::{Change, Entry, Kind, Operation, Source, Value};
use walrus_broker::{Broker, settings, topics};
use walrus_client::protocol::NODE_SETTING_PREFIX;
use walrus_common::types::NodeId;
use walrus_config::Listed;
use walrus_context::access::Operation::{AlterConfigs, DescribeConfigs};
use walrus_context::access::{Resource, Session, audit};
use walrus_coordinators::groups::share::StoredSettings;
use walrus_metadata::state::{OWNER, TopicConfig};
use walrus_server::connection::Close;
use walrus_server::kafka::authorize::Guarded;
use walrus_server::kafka::errors::{ApiError, Code, api_error, code_and_message};
use walrus_server::kafka::handler::RequestContext;
use walrus_server::kafka::lookup::Lookup;
use walrus_server::kafka::messages::configs::{
    AlterConfigsRequest, AlterConfigsResourceResponse, AlterConfigsResponse, DescribeConfigsRequest,
    DescribeConfigsResource, DescribeConfigsResourceResult, DescribeConfigsResponse, DescribeConfigsResult,
    DescribeConfigsSynonym, IncrementalAlterConfigsRequest,
};
use walrus_server::kafka::messages::topics::CreatableTopicConfigs;
use walrus_server::kafka::share;
use walrus_server::kafka::wire::{Lazy, Malformed};

use super::topics::check_name;
use crate::repeated::Repeated;

/// The resource type of a topic.
const TOPIC: i8 = 2;
/// The resource type of a broker.
const NODE: i8 = 4;
/// The resource type of a group.
const GROUP: i8 = 32;

/// A resource whose settings a client reads.
#[derive(Clone)]
enum Described {
    Topic(Arc<TopicConfig>),
    /// The defaults for all brokers.
    Nodes,
    /// This node.
    Node,
    Group(Box<StoredSettings>),
}

/// The changes to one resource.
struct Altered<'a> {
    resource_type: i8,
    resource_name: Guarded<'a>,
    changes: Vec<Change<'a>>,
    /// True if the settings that `changes` omits are reset to their defaults.
    replaces: bool,
}

pub(crate) async fn describe_configs<'a>(
    context: &'a RequestContext<'_>,
    request: DescribeConfigsRequest<'a>,
) -> DescribeConfigsResponse<'a> {
    let DescribeConfigsRequest { mut resources, include_synonyms, include_documentation } = request;
    // Repeating a resource must not multiply the size of the response.
    let mut seen = HashSet::new();
    resources.retain(|resource| seen.insert((resource.resource_type, resource.resource_name)));

    let RequestContext { broker, session, .. } = context;
    let mut lookup = Lookup::default();
    let mut found = Vec::with_capacity(resources.len());
    for resource in &resources {
        found.push(find_described(broker, session, &mut lookup, resource).await);
    }

    let defaults = Arc::new(broker.setting_defaults());
    let results = resources.into_iter().zip(found).map(|(resource, described)| {
        let defaults = Arc::clone(&defaults);
        Lazy(Box::new(move || {
            let (error_code, error_message) = code_and_message(described.clone().map(drop));
            let of_node = |node_id| {
                [settings::describe_broker(&defaults), settings::brokers::describe_throttles(broker, node_id)].concat()
            };
            let entries = match &described {
                Ok(Described::Topic(config)) => settings::describe_topic(config, &defaults),
                Ok(Described::Node) => of_node(Some(broker.context.config.node_id)),
                Ok(Described::Nodes) => of_node(None),
                Ok(Described::Group(stored)) => settings::groups::describe(stored, &broker.context.config.groups),
                Err(_) => Vec::new(),
            };

            let entries = entries.into_iter().map(|it| describe(it, include_synonyms, include_documentation));
            let own =
                if matches!(described, Ok(Described::Node)) { broker.context.config.listing.settings() } else { &[] };
            let mut configs: Vec<_> =
                entries.chain(own.iter().map(|it| describe_own(it, include_documentation))).collect();
            // A null or empty list of keys requests all settings.
            if let Some(keys) = resource.configuration_keys.as_ref().filter(|keys| !keys.is_empty()) {
                configs.retain(|config| keys.contains(&&*config.name));
            }
            DescribeConfigsResult {
                error_code,
                error_message,
                resource_type: resource.resource_type,
                resource_name: resource.resource_name.echo(),
                configs,
            }
        }))
    });
    DescribeConfigsResponse { results: results.collect(), ..Default::default() }
}

pub(crate) async fn alter_configs<'a>(
    context: &RequestContext<'_>,
    request: AlterConfigsRequest<'a>,
) -> AlterConfigsResponse<'a> {
    let AlterConfigsRequest { resources, validate_only } = request;
    let all = resources.into_iter().map(|it| {
        let changes = it.configs.iter().map(|it| Change::set(it.name, it.value)).collect();
        Altered { resource_type: it.resource_type, resource_name: it.resource_name, changes, replaces: true }
    });
    alter(context, all.collect(), validate_only).await
}

pub(crate) async fn incremental_alter_configs<'a>(
    context: &RequestContext<'_>,
    request: IncrementalAlterConfigsRequest<'a>,
) -> Result<AlterConfigsResponse<'a>, Close> {
    let IncrementalAlterConfigsRequest { resources, validate_only } = request;
    let mut all = Vec::with_capacity(resources.len());
    for resource in resources {
        let mut changes = Vec::with_capacity(resource.configs.len());
        for it in resource.configs {
            changes.push(Change { name: it.name, operation: operation(it.config_operation)?, value: it.value });
        }
        all.push(Altered {
            resource_type: resource.resource_type,
            resource_name: resource.resource_name,
            changes,
            replaces: false,
        });
    }
    Ok(alter(context, all, validate_only).await)
}

async fn alter<'a>(
    context: &RequestContext<'_>,
    all: Vec<Altered<'a>>,
    validate_only: bool,
) -> AlterConfigsResponse<'a> {
    let RequestContext { broker, session, .. } = context;
    let mut responses = Vec::with_capacity(all.len());
    let repeated = Repeated::among(all.iter().map(|altered| (altered.resource_type, altered.resource_name)));
    for altered in all {
        let resource_type = altered.resource_type;
        let resource_name = altered.resource_name.echo();
        let done = async {
            repeated.check(&(resource_type, altered.resource_name))?;
            alter_one(broker, session, altered, validate_only).await
        };
        let (error_code, error_message) = code_and_message(done.await);
        responses.push(AlterConfigsResourceResponse { error_code, error_message, resource_type, resource_name });
    }
    AlterConfigsResponse { responses, ..Default::default() }
}

/// Returns what a resource stands for, if the client may read its settings.
async fn find_described(
    broker: &Arc<Broker>,
    session: &Session,
    lookup: &mut Lookup,
    resource: &DescribeConfigsResource<'_>,
) -> Result<Described, ApiError> {
    match resource.resource_type {
        TOPIC => {
            let name = resource.resource_name.topic(session, DescribeConfigs)?;
            check_name(name)?;
            let topic = lookup.partition(&broker.log, name).await.map_err(|rejection| api_error(&rejection))?;
            Ok(Described::Topic(topic.config()))
        }
        GROUP => {
            let name =
                resource.resource_name.group(session, DescribeConfigs).map_err(|error| share::explain(&error))?;
            let stored = settings::groups::load(broker, name).await.map_err(|rejection| api_error(&rejection))?;
            Ok(Described::Group(Box::new(stored)))
        }
        NODE => match resource.resource_name.node(session, DescribeConfigs)? {
            "" => Ok(Described::Nodes),
            name if name == broker.context.config.node_id.to_string() => Ok(Described::Node),
            _ => Err((Code::InvalidRequest, "a broker knows only its own configs; ask the one that you name".into())),
        },
        _ => Err((Code::InvalidRequest, "only topics, groups and brokers have configs".into())),
    }
}

async fn alter_one(
    broker: &Arc<Broker>,
    session: &Session,
    altered: Altered<'_>,
    validate_only: bool,
) -> Result<(), ApiError> {
    let Altered { resource_type, resource_name, mut changes, replaces } = altered;
    if resource_type == NODE {
        let node_id = parse_node(resource_name.node(session, AlterConfigs)?)?;
        let done = settings::brokers::configure(broker, node_id, &changes, replaces, validate_only).await;
        if !validate_only {
            match node_id {
                Some(node_id) => audit::outcome(session, "changed a node's settings", node_id, &done),
                None => audit::outcome(session, "changed the settings of all nodes", "cluster", &done),
            }
        }
        return done.map_err(|rejection| api_error(&rejection));
    }

    if resource_type == GROUP {
        let name = resource_name.group(session, AlterConfigs).map_err(|error| share::explain(&error))?;
        let done = settings::groups::configure(broker, session, name, &changes, replaces, validate_only).await;
        if !validate_only {
            audit::outcome(session, "changed a group's settings", name, &done);
        }
        return done.map_err(|rejection| api_error(&rejection));
    }

    if resource_type != TOPIC {
        return Err((Code::InvalidRequest, "only topics, groups and brokers have configs".into()));
    }
    let name = resource_name.topic(session, AlterConfigs)?;
    if changes.iter().any(|change| change.name == OWNER) {
        // Changing a topic's owner needs the same permission as changing quotas. Otherwise a user could evade its own
        // limits, or use up another user's, by assigning its topics to that user.
        session.require(AlterConfigs, Resource::Cluster).map_err(|rejection| api_error(&rejection))?;
    }

    if replaces {
        settings::reset_others(&mut changes);
    }
    let done = topics::configure(broker, name, &changes, validate_only).await;
    if !validate_only {
        audit::outcome(session, "changed a topic's settings", name, &done);
    }
    done.map_err(|rejection| api_error(&rejection))
}

/// Parses the name of a broker resource. Returns `None` for the empty name, which stands for all brokers.
fn parse_node(name: &str) -> Result<Option<NodeId>, ApiError> {
    match name.parse() {
        Ok(id) => Ok(Some(NodeId(id))),
        Err(_) if name.is_empty() => Ok(None),
        Err(_) => Err((Code::InvalidRequest, "a broker's name must be its node id, or empty for all brokers".into())),
    }
}

/// Returns a topic's configs for a `CreateTopics` response. They match those of `DescribeConfigs`.
pub(super) fn created_configs(broker: &Broker, config: &TopicConfig) -> Vec<CreatableTopicConfigs<'static>> {
    let describe = |Entry { value, is_read_only, .. }| CreatableTopicConfigs {
        name: value.name,
        value: value.text,
        read_only: is_read_only,
        config_source: source_code(value.source),
        is_sensitive: false,
    };
    settings::describe_topic(config, &broker.setting_defaults()).into_iter().map(describe).collect()
}

fn describe(entry: Entry, with_synonyms: bool, with_documentation: bool) -> DescribeConfigsResourceResult<'static> {
    let Entry { value, synonyms, kind, is_read_only, documentation } = entry;
    let synonym = |it: Value| DescribeConfigsSynonym { name: it.name, value: it.text, source: source_code(it.source) };
    DescribeConfigsResourceResult {
        name: value.name.into(),
        value: Some(value.text),
        read_only: is_read_only,
        is_default: value.source == Source::Default,
        config_source: source_code(value.source),
        is_sensitive: false,
        synonyms: if with_synonyms { synonyms.into_iter().map(synonym).collect() } else { Vec::new() },
        config_type: type_code(kind),
        documentation: with_documentation.then_some(documentation),
    }
}

/// Describes one of the node's own settings. The documentation field says where the value comes from, such as the
/// command line or a file.
fn describe_own(setting: &Listed, with_documentation: bool) -> DescribeConfigsResourceResult<'_> {
    DescribeConfigsResourceResult {
        name: format!("{NODE_SETTING_PREFIX}{}", setting.name()).into(),
        value: setting.value(),
        read_only: true,
        is_default: setting.is_default(),
        config_source: source_code(if setting.is_default() { Source::Default } else { Source::Broker }),
        is_sensitive: false,
        synonyms: Vec::new(),
        config_type: type_code(Kind::Text),
        documentation: with_documentation.then(|| setting.source()),
    }
}

fn operation(code: i8) -> Result<Operation, Malformed> {
    match code {
        0 => Ok(Operation::Set),
        1 => Ok(Operation::Delete),
        2 => Ok(Operation::Append),
        3 => Ok(Operation::Subtract),
        _ => Err(Malformed),
    }
}

/// Returns the code of Kafka's `ConfigSource`.
fn source_code(source: Source) -> i8 {
    match source {
        Source::Topic => 1,
        Source::Node => 2,
        Source::Cluster => 3,
        Source::Broker => 4,
        Source::Default => 5,
        Source::Group => 8,
    }
}

/// Returns Kafka's `BOOLEAN`, `STRING`, `INT`, `LONG`, `DOUBLE` or `LIST`.
fn type_code(kind: Kind) -> i8 {
    match kind {
        Kind::Boolean => 1,
        Kind::Word(_) | Kind::Text => 2,
        Kind::Int(..) => 3,
        Kind::Long(_) => 5,
        Kind::Ratio => 6,
        Kind::Words(_) | Kind::Replicas | Kind::Racks => 7,
    }
}
