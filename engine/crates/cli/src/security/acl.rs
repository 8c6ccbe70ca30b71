//! `walrus-cli acl`. The doc comments on the clap types are the `--help` text.

use std::collections::BTreeSet;

use clap::Subcommand;
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::delete_acls_request::DeleteAclsFilter;
use kafka_protocol::messages::{CreateAclsRequest, DeleteAclsRequest, DescribeAclsRequest, DescribeAclsResponse};
use serde_json::{Value, json};
use walrus_common::collections::{CollectOrdered, SortCold};
use walrus_security::SecurityError;
use walrus_security::acl::{Acl, AclFilter, Operation, PatternType, Permission, Resource, ResourceType, WILDCARD};

use super::{bare_name, usage};
use crate::failure::Failure;
use crate::kafka::{Cluster, KafkaError, To, check, text};
use crate::output::table::{self, Table};
use crate::output::{Output, count};
use crate::session::Session;

#[derive(Debug, Subcommand)]
pub(crate) enum AclCommand {
    /// List the ACLs that match all given options; a resource also matches the prefixes and wildcards that cover it
    List(Selection),
    /// Allow or deny operations on resources
    Add(Selection),
    /// Delete the ACLs that match all given options; a resource matches only its exact name
    Delete(Selection),
}

#[derive(Debug, clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "they are flags")]
pub(crate) struct Selection {
    /// User, certificate subject such as CN=alice, or * for all users; may be repeated
    #[arg(long, value_name = "NAME")]
    user: Vec<String>,
    /// One of read, write, create, delete, alter, describe, describe-configs, alter-configs, all; may be repeated
    #[arg(long, value_name = "NAME", value_parser = operation, value_delimiter = ',')]
    operation: Vec<Operation>,
    /// Stands for Write, Describe and Create on the topics, and Write and Describe on the transactional ids
    #[arg(long, requires = "topic", conflicts_with_all = ["operation", "deny", "cluster"])]
    producer: bool,
    /// Stands for Read and Describe on the topics, and Read on the groups
    #[arg(long, requires_all = ["topic", "group"], conflicts_with_all = ["operation", "deny", "cluster"])]
    consumer: bool,
    /// Topic, or * for all; may be repeated
    #[arg(long, value_name = "NAME")]
    topic: Vec<String>,
    /// Consumer group or cursor, or * for all; may be repeated
    #[arg(long, value_name = "NAME")]
    group: Vec<String>,
    /// Transactional id, or * for all; may be repeated
    #[arg(long, value_name = "ID")]
    transactional_id: Vec<String>,
    /// The cluster as the resource
    #[arg(long)]
    cluster: bool,
    /// The names of the resources are prefixes
    #[arg(long, conflicts_with = "cluster")]
    prefix: bool,
    /// ACLs that deny, which override those that allow
    #[arg(long)]
    deny: bool,
    /// IP address of the client; may be repeated
    #[arg(long, value_name = "IP")]
    host: Vec<String>,
}

fn operation(text: &str) -> Result<Operation, String> {
    let name = text.replace(['-', '_'], "");
    let found = Operation::VALUES.iter().find(|operation| operation.to_string().eq_ignore_ascii_case(&name));
    found.copied().ok_or_else(|| format!("expected one of {}", table::list(Operation::VALUES)))
}

impl Selection {
    fn resources(&self) -> Vec<Resource<'_>> {
        let topics = self.topic.iter().map(|name| Resource::Topic(name));
        let groups = self.group.iter().map(|name| Resource::Group(name));
        let ids = self.transactional_id.iter().map(|name| Resource::TransactionalId(name));
        topics.chain(groups).chain(ids).chain(self.cluster.then_some(Resource::Cluster)).collect()
    }

    fn principals(&self) -> Vec<String> {
        self.user.iter().map(|user| format!("User:{}", bare_name(user))).collect()
    }

    fn pattern_type(&self) -> PatternType {
        if self.prefix { PatternType::Prefixed } else { PatternType::Literal }
    }

    fn has_shortcut(&self) -> bool {
        self.producer || self.consumer
    }

    /// Returns the operations that the options name for a type of resource. The shortcuts are those of `kafka-acls.sh`.
    fn operations(&self, resource_type: ResourceType) -> Vec<Operation> {
        use Operation::{Create, Describe, Read, Write};
        let (producer, consumer): (&[_], &[_]) = match resource_type {
            ResourceType::Topic => (&[Write, Describe, Create], &[Read, Describe]),
            ResourceType::Group => (&[], &[Read]),
            ResourceType::TransactionalId => (&[Write, Describe], &[]),
            ResourceType::Cluster => (&[], &[]),
        };
        let shortcuts = producer.iter().filter(|_| self.producer).chain(consumer.iter().filter(|_| self.consumer));
        self.operation.iter().chain(shortcuts).copied().collect()
    }

    /// Returns the ACLs that `acl add` creates. Rejects those that could never apply.
    fn expand(&self) -> Result<BTreeSet<Acl>, Failure> {
        let refuse = |text: &str| Err(Failure::Usage(text.into()));
        if self.user.is_empty() {
            return refuse("an ACL needs a user; add --user after `acl add`");
        }
        if self.resources().is_empty() {
            return refuse("an ACL needs a resource; add --topic, --group, --transactional-id or --cluster");
        }

        let hosts = if self.host.is_empty() { vec![WILDCARD.into()] } else { self.host.clone() };
        let mut acls = BTreeSet::new();
        for resource in self.resources() {
            let resource_type = resource.resource_type();
            let name = resource.name();
            let operations = self.operations(resource_type);
            let valid = resource_type.operations();
            if operations.is_empty() || operations.iter().any(|it| *it != Operation::All && !valid.contains(it)) {
                let valid = table::list(valid);
                return refuse(&format!("the {resource_type} `{name}` needs an --operation out of All,{valid}"));
            }
            if resource_type == ResourceType::Topic && name.contains('*') && (self.prefix || name != WILDCARD) {
                return refuse("* matches all topics only on its own; for a prefix, omit the * and add --prefix");
            }

            for principal in self.principals() {
                for host in &hosts {
                    acls.extend(operations.iter().map(|&operation| Acl {
                        resource_type,
                        resource_name: name.into(),
                        pattern_type: self.pattern_type(),
                        principal: principal.clone(),
                        host: host.clone(),
                        operation,
                        permission: if self.deny { Permission::Deny } else { Permission::Allow },
                    }));
                }
            }
        }

        acls.iter().try_for_each(Acl::validate).map_err(usage)?;
        Ok(acls)
    }

    /// Returns the existing ACLs that the options select. `pattern_type` is the filter for the names of resources.
    fn select(&self, cluster: &mut Cluster, pattern_type: i8) -> Result<BTreeSet<Acl>, Failure> {
        let resources = self.resources();
        let principals = self.principals();
        let is_on = |acl: &Acl, resource: &Resource<'_>| {
            let resource_type = resource.resource_type().code();
            let resource_name = Some(resource.name());
            AclFilter { resource_type, resource_name, pattern_type, ..AclFilter::default() }.matches(acl)
        };
        let any_operation = self.operation.is_empty() && !self.has_shortcut();

        let mut acls = load(cluster)?;
        acls.retain(|acl| {
            (resources.is_empty() || resources.iter().any(|resource| is_on(acl, resource)))
                && (principals.is_empty() || principals.contains(&acl.principal))
                && (self.host.is_empty() || self.host.contains(&acl.host))
                && (any_operation || self.operations(acl.resource_type).contains(&acl.operation))
                && (!self.prefix || acl.pattern_type == PatternType::Prefixed)
                && (!self.deny || acl.permission == Permission::Deny)
        });
        Ok(acls)
    }
}

impl AclCommand {
    pub(crate) fn run(&self, session: &Session) -> Result<(), Failure> {
        match self {
            AclCommand::List(selection) => list(session, selection),
            AclCommand::Add(selection) => add(session, &selection.expand()?),
            AclCommand::Delete(selection) => delete(session, selection),
        }
    }
}

fn describe(cluster: &mut Cluster) -> Result<DescribeAclsResponse, KafkaError> {
    let request = DescribeAclsRequest::default()
        .with_resource_type_filter(AclFilter::ANY)
        .with_resource_name_filter(None)
        .with_pattern_type_filter(AclFilter::ANY)
        .with_principal_filter(None)
        .with_host_filter(None)
        .with_operation(AclFilter::ANY)
        .with_permission_type(AclFilter::ANY);
    cluster.retry(|cluster| {
        let response = cluster.call(To::Any, &request)?;
        check(response.error_code, response.error_message.as_deref()).map(|()| response)
    })
}

/// Describes each ACL of a Kafka cluster in words. A type or an operation that Walrus lacks appears as its code.
pub(crate) fn describe_foreign(cluster: &mut Cluster) -> Result<Vec<String>, KafkaError> {
    fn name<T: ToString>(code: i8, parse: fn(i8) -> Result<T, SecurityError>) -> String {
        parse(code).map_or_else(|_| format!("(code {code})"), |value| value.to_string())
    }
    let mut lines = Vec::new();
    for resource in describe(cluster)?.resources {
        let pattern = name(resource.pattern_type, PatternType::from_code);
        let kind = name(resource.resource_type, ResourceType::from_code);
        for acl in resource.acls {
            let permission = name(acl.permission_type, Permission::from_code);
            let operation = name(acl.operation, Operation::from_code);
            lines.push(format!(
                "{permission} {} from {} to {operation} {kind} {} ({pattern})",
                acl.principal, acl.host, resource.resource_name
            ));
        }
    }
    lines.sort_cold();
    Ok(lines)
}

fn load(cluster: &mut Cluster) -> Result<BTreeSet<Acl>, Failure> {
    let response = describe(cluster)?;
    let acls = response.resources.iter().flat_map(|resource| {
        resource.acls.iter().map(|acl| {
            Ok(Acl {
                resource_type: ResourceType::from_code(resource.resource_type)?,
                resource_name: resource.resource_name.to_string(),
                pattern_type: PatternType::from_code(resource.pattern_type)?,
                principal: acl.principal.to_string(),
                host: acl.host.to_string(),
                operation: Operation::from_code(acl.operation)?,
                permission: Permission::from_code(acl.permission_type)?,
            })
        })
    });
    Ok(acls.try_collect_ordered::<_, _, SecurityError>()?)
}

fn list(session: &Session, selection: &Selection) -> Result<(), Failure> {
    let pattern_type = if selection.prefix { PatternType::Prefixed.code() } else { AclFilter::MATCH };
    let acls = selection.select(&mut Cluster::connect(&session.config)?, pattern_type)?;
    if session.output.is_json() {
        return Ok(session.output.json(&to_json(&acls))?);
    }
    if acls.is_empty() {
        session.output.note("no ACL matches; `acl add` adds one");
        return Ok(());
    }
    print(&acls, &session.output)
}

fn add(session: &Session, acls: &BTreeSet<Acl>) -> Result<(), Failure> {
    let creation = |acl: &Acl| {
        AclCreation::default()
            .with_resource_type(acl.resource_type.code())
            .with_resource_name(text(&acl.resource_name))
            .with_resource_pattern_type(acl.pattern_type.code())
            .with_principal(text(&acl.principal))
            .with_host(text(&acl.host))
            .with_operation(acl.operation.code())
            .with_permission_type(acl.permission.code())
    };
    let request = CreateAclsRequest::default().with_creations(acls.iter().map(creation).collect());
    Cluster::connect(&session.config)?.retry(|cluster| {
        let response = cluster.call(To::Any, &request)?;
        response.results.iter().try_for_each(|it| check(it.error_code, it.error_message.as_deref()))
    })?;
    print(acls, &session.output)?;
    Ok(session.output.done(json!({ "acls": to_json(acls) }), &format!("added {}", count(acls.len() as u64, "ACL")))?)
}

fn delete(session: &Session, selection: &Selection) -> Result<(), Failure> {
    if selection.user.is_empty() && selection.resources().is_empty() {
        return Err(Failure::Usage("select the ACLs with --user or with a resource, such as --topic".into()));
    }

    let mut cluster = Cluster::connect(&session.config)?;
    let mut acls = selection.select(&mut cluster, selection.pattern_type().code())?;
    // Deleting a denial grants access, so a command that looks like a revocation must not do it.
    acls.retain(|acl| selection.deny || acl.permission == Permission::Allow);
    if acls.is_empty() {
        let text = "no ACL matches; see `acl list`, and add --prefix or --deny to select such ACLs";
        return Err(Failure::Refused(text.into()));
    }

    let number = count(acls.len() as u64, "ACL");
    print(&acls, &session.output)?;
    session.confirm(&format!("Delete {number}?"))?;

    // Exact filters delete only what was shown, even if an ACL has been added since.
    let filter = |acl: &Acl| {
        DeleteAclsFilter::default()
            .with_resource_type_filter(acl.resource_type.code())
            .with_resource_name_filter(Some(text(&acl.resource_name)))
            .with_pattern_type_filter(acl.pattern_type.code())
            .with_principal_filter(Some(text(&acl.principal)))
            .with_host_filter(Some(text(&acl.host)))
            .with_operation(acl.operation.code())
            .with_permission_type(acl.permission.code())
    };
    let request = DeleteAclsRequest::default().with_filters(acls.iter().map(filter).collect());
    cluster.retry(|cluster| {
        cluster.call(To::Any, &request)?.filter_results.iter().try_for_each(|result| {
            check(result.error_code, result.error_message.as_deref())?;
            result.matching_acls.iter().try_for_each(|it| check(it.error_code, it.error_message.as_deref()))
        })
    })?;
    Ok(session.output.done(json!({ "acls": to_json(&acls) }), &format!("deleted {number}"))?)
}

/// The field names are a public interface.
fn to_json(acls: &BTreeSet<Acl>) -> Value {
    let row = |acl: &Acl| {
        json!({
            "principal": acl.principal,
            "permission": acl.permission.to_string(),
            "operation": acl.operation.to_string(),
            "resource_type": acl.resource_type.to_string(),
            "resource_name": acl.resource_name,
            "pattern_type": acl.pattern_type.to_string(),
            "host": acl.host,
        })
    };
    acls.iter().map(row).collect()
}

/// Prints a table, unless the output is JSON.
fn print(acls: &BTreeSet<Acl>, output: &Output) -> Result<(), Failure> {
    if output.is_json() {
        return Ok(());
    }
    let mut table = Table::new(&["USER", "PERMISSION", "OPERATION", "RESOURCE", "NAME", "PATTERN", "HOST"]);
    for acl in acls {
        table.row(&[
            bare_name(&acl.principal).into(),
            acl.permission.to_string(),
            acl.operation.to_string(),
            acl.resource_type.to_string(),
            acl.resource_name.clone(),
            acl.pattern_type.to_string(),
            acl.host.clone(),
        ]);
    }
    Ok(table.print(output)?)
}
