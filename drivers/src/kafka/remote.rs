//! The requests to a [`RemoteCluster`] before and after a run.
//!
//! **Invariant:** no error contains the value of a client setting, because that may be a password.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::config::{FromClientConfigAndContext, RDKafkaLogLevel};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::groups::GroupInfo;
use rdkafka::metadata::{MetadataBroker, MetadataTopic};
use rdkafka::producer::{BaseProducer, DeliveryResult, Producer, ProducerContext};
use rdkafka::{ClientConfig, ClientContext};
use walrus_probe::Metadata;

use super::session::block_on;
use super::{ADMIN_TIMEOUT, kafka_error};
use crate::DriverError;
use crate::remote::RemoteCluster;

/// How long a login is awaited before the client is asked why it has failed.
const LOGIN_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Keeps librdkafka's first reason for a failed connection. The request itself only times out.
#[derive(Default)]
struct FirstError(Mutex<Option<String>>);

impl ClientContext for FirstError {
    fn error(&self, error: KafkaError, reason: &str) {
        // A broker that expects another protocol just closes the connection, for which there is no other event.
        let is_closed = error.rdkafka_error_code() == Some(RDKafkaErrorCode::AllBrokersDown);
        let reason = if is_closed { "it closes the connection, as for a wrong security.protocol" } else { reason };
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert_with(|| reason.to_owned());
    }
}

impl ProducerContext for FirstError {
    type DeliveryOpaque = ();

    fn delivery(&self, _result: &DeliveryResult<'_>, (): ()) {}
}

/// Creates a client of the cluster that starts from `addresses`.
fn client<C: ClientContext, T: FromClientConfigAndContext<C>>(
    cluster: &RemoteCluster,
    addresses: &str,
    context: C,
) -> Result<T, DriverError> {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", addresses).set_log_level(RDKafkaLogLevel::Emerg);
    config.extend(cluster.client_settings()?.into_iter().map(|(name, value)| (name.to_owned(), value)));
    config.create_with_context(context).map_err(|error| match error {
        // The text of this error would include the value.
        KafkaError::ClientConfig(_, _, name, _) => DriverError::Unavailable {
            cause: format!("this build of librdkafka rejects {name}"),
            remedy: "add TLS=1 to the command".into(),
        },
        error => DriverError::Unavailable {
            cause: error.to_string(),
            remedy: "check the files that the properties name, which must be PEM without a passphrase".into(),
        },
    })
}

fn admin(cluster: &RemoteCluster) -> Result<AdminClient<DefaultClientContext>, DriverError> {
    client(cluster, &cluster.bootstrap, DefaultClientContext)
}

/// Logs in at one address, and requests the metadata. An error completes a sentence whose subject is the address.
pub(crate) fn secured_metadata(cluster: &RemoteCluster, address: &str) -> Result<Metadata, String> {
    walrus_probe::connect(address)?;
    let producer: BaseProducer<FirstError> =
        client(cluster, address, FirstError::default()).map_err(|error| format!("cannot be contacted: {error}"))?;

    let deadline = Instant::now() + ADMIN_TIMEOUT;
    // The cluster's id comes with the first response. A request for all topics can take much longer.
    let cluster_id = loop {
        if let Some(id) = producer.client().fetch_cluster_id(LOGIN_POLL_INTERVAL) {
            break id;
        }
        producer.poll(Duration::from_millis(100));
        if let Some(reason) = producer.context().0.lock().unwrap_or_else(PoisonError::into_inner).take() {
            return Err(format!("refuses the client ({reason}); check the TLS and SASL settings in its properties"));
        }
        if Instant::now() >= deadline {
            return Err(format!("does not answer within {ADMIN_TIMEOUT:?}; check the port and security.protocol"));
        }
    };

    let metadata = producer.client().fetch_metadata(None, ADMIN_TIMEOUT);
    let metadata = metadata.map_err(|error| format!("does not list its brokers ({error}); check the broker"))?;
    let address_of = |broker: &MetadataBroker| match (broker.host(), broker.port()) {
        (host, port) if host.contains(':') => format!("[{host}]:{port}"),
        (host, port) => format!("{host}:{port}"),
    };
    Ok(Metadata { brokers: metadata.brokers().iter().map(address_of).collect(), cluster_id })
}

/// Fails if the cluster does not let this user create the run's topics. It creates nothing.
pub(crate) fn check_may_create_topics(cluster: &RemoteCluster) -> Result<(), DriverError> {
    let name = format!("{}check", cluster.prefix);
    let topic = NewTopic::new(&name, 1, TopicReplication::Fixed(cluster.replicas.cast_signed()));
    let options = AdminOptions::new().validate_only(true).request_timeout(Some(ADMIN_TIMEOUT));
    let results = block_on(admin(cluster)?.create_topics([&topic], &options))
        .map_err(|error| kafka_error("checking whether topics can be created", &error))?;

    let remedy = match results.into_iter().find_map(Result::err) {
        Some((_, RDKafkaErrorCode::TopicAuthorizationFailed | RDKafkaErrorCode::ClusterAuthorizationFailed)) => {
            "allow it all operations on the topics, groups and transactional ids with the prefix `walrus-`"
        }
        Some((_, RDKafkaErrorCode::PolicyViolation)) => "set REPLICAS to what the cluster's policy demands",
        // Other errors can be temporary, and a row reports them if they are not.
        _ => return Ok(()),
    };
    Err(DriverError::Unavailable { cause: "this user may not create topics".into(), remedy: remedy.into() })
}

/// Deletes the topics and groups whose names start with the run's prefix, and waits until the cluster no longer lists them.
pub(crate) fn remove_prefixed(cluster: &RemoteCluster) -> Result<(), DriverError> {
    let failed = |error| kafka_error("removing the topics and groups", &error);
    let admin = admin(cluster)?;
    let deadline = Instant::now() + ADMIN_TIMEOUT;
    let options = AdminOptions::new();
    while Instant::now() < deadline {
        // Lets a request of a killed worker, or the previous deletion, take effect.
        std::thread::sleep(Duration::from_millis(500));
        let metadata = admin.inner().fetch_metadata(None, ADMIN_TIMEOUT).map_err(failed)?;
        let list = admin.inner().fetch_group_list(None, ADMIN_TIMEOUT).map_err(failed)?;
        let is_ours = |name: &&str| name.starts_with(&cluster.prefix);
        let topics: Vec<&str> = metadata.topics().iter().map(MetadataTopic::name).filter(is_ours).collect();
        let groups: Vec<&str> = list.groups().iter().map(GroupInfo::name).filter(is_ours).collect();
        // The result for each name is ignored, because the next listing shows what is left.
        if !topics.is_empty() {
            block_on(admin.delete_topics(&topics, &options)).map_err(failed)?;
        } else if !groups.is_empty() {
            block_on(admin.delete_groups(&groups, &options)).map_err(failed)?;
        } else {
            return Ok(());
        }
    }
    Err(DriverError::System(format!("the cluster still lists some of them after {ADMIN_TIMEOUT:?}")))
}
