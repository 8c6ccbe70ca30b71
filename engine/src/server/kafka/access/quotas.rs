//! `DescribeClientQuotas` and `AlterClientQuotas`. The only entity that has quotas is the user.

use std::collections::BTreeSet;
use std::num::NonZeroU64;

use walrus_security::access::Change;
use walrus_security::quota::{Quota, QuotaKind, Quotas};

use super::{Entry, apply, current_access, invalid};
use crate::server::connection::Close;
use crate::server::kafka::authorize::Reject;
use crate::server::kafka::errors::{ApiError, Code, code_and_message};
use crate::server::kafka::handler::RequestContext;
use crate::server::kafka::messages::access::{
    AlterClientQuotasRequest, AlterClientQuotasResponse, AlteredEntity, DescribeClientQuotasRequest,
    DescribeClientQuotasResponse, DescribedQuota, QuotaAlteration, QuotaAlterationResult, QuotaEntity, QuotaValue,
};

const USER: &str = "user";
const ENTITY_TYPES: [&str; 3] = [USER, "client-id", "ip"];
/// The values of `match_type`.
const MATCH_NAME: i8 = 0;
const MATCH_DEFAULT: i8 = 1;
const MATCH_ANY: i8 = 2;

pub async fn describe_quotas<'a>(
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

pub async fn alter_quotas<'a>(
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

/// Returns the quotas that match a filter. A filter that names a client id or an IP address matches none.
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
    let matches = |user: Option<&str>| match &filter.components[..] {
        [] => !filter.strict,
        [only] => only.entity_type == USER && (only.match_type == MATCH_ANY || only.match_ == user),
        _ => false,
    };
    let named = quotas.users.iter().map(|(user, quota)| (Some(user.as_str()), quota));
    let all = std::iter::once((None, &quotas.default)).chain(named);
    Ok(all.filter(|(user, quota)| !quota.is_empty() && matches(*user)).map(describe).collect())
}

fn describe<'a>((user, quota): (Option<&'a str>, &Quota)) -> DescribedQuota<'a> {
    DescribedQuota {
        entity: vec![QuotaEntity { entity_type: USER, entity_name: user }],
        values: quota.iter().map(|(kind, rate)| QuotaValue { key: kind.name(), value: rate.get() as f64 }).collect(),
    }
}

/// Validates one entry. `seen` holds the limits that the request has named so far.
fn parse<'a>(alteration: &QuotaAlteration<'a>, seen: &mut BTreeSet<(Option<&'a str>, QuotaKind)>) -> Entry {
    let [AlteredEntity { entity_type: USER, entity_name: user }] = alteration.entity[..] else {
        return Err(invalid("quotas for client ids and IP addresses are not supported; name one user, or the default"));
    };
    let mut changes = Vec::new();
    for operation in &alteration.ops {
        let kind = QuotaKind::from_name(operation.key).ok_or_else(|| {
            let known = QuotaKind::ALL.map(QuotaKind::name).join(", ");
            invalid(&format!("this quota is not supported; use one of {known}"))
        })?;
        if !seen.insert((user, kind)) {
            return Err((Code::InvalidRequest, format!("the request names {} twice for this user", kind.name())));
        }
        let rate = if operation.remove { None } else { Some(parse_limit(operation.value)?) };
        let change = Change::SetQuota { user: user.map(str::to_owned), kind, rate };
        change.validate().map_err(|error| invalid(&error))?;
        changes.push(change);
    }
    Ok(changes)
}

fn parse_limit(value: f64) -> Result<NonZeroU64, ApiError> {
    let is_valid = value.fract() == 0.0 && value <= i64::MAX as f64;
    let rate = NonZeroU64::new(value as u64).filter(|_| is_valid);
    rate.ok_or_else(|| invalid("a quota must be a whole number from 1 to 2^63"))
}
