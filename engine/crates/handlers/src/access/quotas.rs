//! `DescribeClientQuotas` and `AlterClientQuotas` (KIP-546).

use std::collections::BTreeSet;

use walrus_security::access::Change;
use walrus_security::quota::{Entity, Quota, QuotaKind, Quotas};
use walrus_server::connection::Close;
use walrus_server::kafka::errors::{ApiError, Code, code_and_message};
use walrus_server::kafka::handler::RequestContext;
use walrus_server::kafka::messages::access::{
    AlterClientQuotasRequest, AlterClientQuotasResponse, AlteredEntity, DescribeClientQuotasRequest,
    DescribeClientQuotasResponse, DescribedQuota, QuotaAlteration, QuotaAlterationResult, QuotaComponent, QuotaEntity,
    QuotaValue,
};

use super::{Entry, apply, current_access, invalid};
use crate::requirement::Reject;

const ENTITY_TYPES: [&str; 3] = [Entity::USER, Entity::CLIENT_ID, Entity::IP];
/// The values of `match_type`.
const MATCH_NAME: i8 = 0;
const MATCH_DEFAULT: i8 = 1;
const MATCH_ANY: i8 = 2;

pub(crate) async fn describe_quotas<'a>(
    context: &'a RequestContext<'_>,
    request: DescribeClientQuotasRequest<'a>,
) -> DescribeClientQuotasResponse<'a> {
    match current_access(context).await.and_then(|access| select(&access.quotas, &request)) {
        Ok(entries) => DescribeClientQuotasResponse { entries, ..Default::default() },
        Err(error) => request.reject(error),
    }
}

impl<'a> Reject<DescribeClientQuotasResponse<'a>> for DescribeClientQuotasRequest<'a> {
    fn reject(self, (error_code, text): ApiError) -> DescribeClientQuotasResponse<'a> {
        DescribeClientQuotasResponse { error_code, error_message: Some(text), ..Default::default() }
    }
}

pub(crate) async fn alter_quotas<'a>(
    context: &RequestContext<'_>,
    request: AlterClientQuotasRequest<'a>,
) -> Result<AlterClientQuotasResponse<'a>, Close> {
    let AlterClientQuotasRequest { entries: sent, validate_only } = request;
    let mut seen = BTreeSet::new();
    let entries = sent.iter().map(|alteration| parse(alteration, &mut seen));
    let entries = entries.map(|entry| if validate_only { entry.map(|_| Vec::new()) } else { entry }).collect();
    let results = apply(context, entries).await?;
    Ok(alteration_response(&sent, results))
}

impl<'a> Reject<AlterClientQuotasResponse<'a>> for AlterClientQuotasRequest<'a> {
    fn reject(self, error: ApiError) -> AlterClientQuotasResponse<'a> {
        alteration_response(&self.entries, vec![Err(error); self.entries.len()])
    }
}

fn alteration_response<'a>(
    sent: &[QuotaAlteration<'a>],
    results: Vec<Result<(), ApiError>>,
) -> AlterClientQuotasResponse<'a> {
    let entries = sent.iter().zip(results).map(|(alteration, result)| {
        let (error_code, error_message) = code_and_message(result);
        let parts = alteration.entity.iter();
        let entity = parts.map(|&AlteredEntity { entity_type, entity_name }| QuotaEntity { entity_type, entity_name });
        QuotaAlterationResult { error_code, error_message, entity: entity.collect() }
    });
    AlterClientQuotasResponse { entries: entries.collect(), ..Default::default() }
}

/// Returns the quotas that match a filter. A strict filter also excludes entities that have a part (user, client id or
/// address) that the filter does not mention.
fn select<'a>(
    quotas: &'a Quotas,
    filter: &DescribeClientQuotasRequest<'_>,
) -> Result<Vec<DescribedQuota<'a>>, ApiError> {
    let mut types = BTreeSet::new();
    for component in &filter.components {
        if !ENTITY_TYPES.contains(&component.entity_type) || !types.insert(component.entity_type) {
            return Err(invalid("a quota filter may name each of the entity types user, client-id and ip once"));
        }
        if !matches!(
            (component.match_type, component.match_),
            (MATCH_NAME, Some(_)) | (MATCH_DEFAULT | MATCH_ANY, None)
        ) {
            return Err(invalid("a quota filter must match a name, the default, or any entity"));
        }
    }
    if types.contains(Entity::IP) && types.len() > 1 {
        return Err(invalid("a quota filter cannot combine an address with a user or a client id; send two requests"));
    }
    let selected = quotas.entries().filter(|(parts, _)| {
        (!filter.strict || parts.len() == filter.components.len())
            && filter.components.iter().all(|component| parts.iter().any(|part| is_match(component, *part)))
    });
    Ok(selected.map(|(parts, quota)| describe(&parts, quota)).collect())
}

fn is_match(component: &QuotaComponent<'_>, (entity_type, name): (&str, Option<&str>)) -> bool {
    if component.entity_type != entity_type {
        return false;
    }
    component.match_type == MATCH_ANY
        || component.match_ == name
        || entity_type == Entity::IP && component.match_.map(Entity::canonical_address).as_deref() == name
}

fn describe<'a>(parts: &[(&'a str, Option<&'a str>)], quota: &Quota) -> DescribedQuota<'a> {
    let values =
        quota.iter().map(|(kind, rate)| QuotaValue { key: kind.name(), value: kind.key().unit.encode(rate.get()) });
    DescribedQuota {
        entity: parts.iter().map(|&(entity_type, entity_name)| QuotaEntity { entity_type, entity_name }).collect(),
        values: values.collect(),
    }
}

/// Validates one entry. `seen` holds the limits that the request has named so far.
fn parse(alteration: &QuotaAlteration<'_>, seen: &mut BTreeSet<(Entity, QuotaKind)>) -> Entry {
    let entity = Entity::from_parts(alteration.entity.iter().map(|part| (part.entity_type, part.entity_name)))
        .ok_or_else(|| invalid("the entity is not supported; name a user, a client-id, both, or an ip"))?;
    let mut changes = Vec::new();
    for operation in &alteration.ops {
        let kind = QuotaKind::from_name(operation.key).ok_or_else(|| {
            let known = QuotaKind::ALL.map(QuotaKind::name).join(", ");
            invalid(&format!("this quota is not supported; use one of {known}"))
        })?;
        if !seen.insert((entity.clone(), kind)) {
            return Err((Code::InvalidRequest, format!("the request names {} twice for this entity", kind.name())));
        }
        let rate = (!operation.remove).then(|| kind.key().unit.decode(operation.value)).transpose();
        let rate = rate.map_err(|expected| invalid(&format!("{} must be {expected}", kind.name())))?;
        let change = Change::SetQuota { entity: entity.clone(), kind, rate };
        change.validate().map_err(|error| invalid(&error))?;
        changes.push(change);
    }
    Ok(changes)
}
