//! `DescribeClientQuotas` and `AlterClientQuotas`. The only entity that has quotas is the user.

use std::collections::BTreeSet;
use std::num::NonZeroU64;

use walrus_security::access::Change;
use walrus_security::quota::{Quota, QuotaKind, Quotas};

use super::{Entry, invalid};
use crate::server::connection::Close;
use crate::server::kafka::connection::{Connection, Header, Request};
use crate::server::kafka::errors::{ApiError, Code, code_and_message};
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

impl Connection {
    pub(in crate::server::kafka) async fn describe_quotas(&mut self, request: Request<'_>) -> Result<(), Close> {
        let filter = request.decode()?;
        let access = self.current_access().await?;
        match access.as_ref().map_err(Clone::clone).and_then(|access| select(&access.quotas, &filter)) {
            Ok(entries) => {
                self.respond(request.header, &DescribeClientQuotasResponse { entries, ..Default::default() });
            }
            Err(error) => self.reject_describe_quotas(request, error)?,
        }
        Ok(())
    }

    pub(in crate::server::kafka) fn reject_describe_quotas(
        &mut self,
        request: Request<'_>,
        (error_code, text): ApiError,
    ) -> Result<(), Close> {
        let response = DescribeClientQuotasResponse { error_code, error_message: Some(text), ..Default::default() };
        self.reject_with::<DescribeClientQuotasRequest<'_>>(request, &response)
    }

    pub(in crate::server::kafka) async fn alter_quotas(&mut self, request: Request<'_>) -> Result<(), Close> {
        if let Err(error) = self.require_secure_mode() {
            return self.reject_alter_quotas(request, error);
        }
        let AlterClientQuotasRequest { entries: sent, validate_only } = request.decode()?;
        let mut seen = BTreeSet::new();
        let entries = sent.iter().map(|alteration| parse(alteration, &mut seen));
        let entries = entries.map(|entry| if validate_only { entry.map(|_| Vec::new()) } else { entry }).collect();
        let results = self.apply(entries).await?;
        self.respond_to_alterations(request.header, &sent, results);
        Ok(())
    }

    pub(in crate::server::kafka) fn reject_alter_quotas(
        &mut self,
        request: Request<'_>,
        error: ApiError,
    ) -> Result<(), Close> {
        let AlterClientQuotasRequest { entries, .. } = request.decode()?;
        self.respond_to_alterations(request.header, &entries, vec![Err(error); entries.len()]);
        Ok(())
    }

    fn respond_to_alterations(
        &mut self,
        header: Header,
        sent: &[QuotaAlteration<'_>],
        results: Vec<Result<(), ApiError>>,
    ) {
        let entries = sent.iter().zip(results).map(|(alteration, result)| {
            let (error_code, error_message) = code_and_message(result);
            let parts = alteration.entity.iter();
            let entity =
                parts.map(|&AlteredEntity { entity_type, entity_name }| QuotaEntity { entity_type, entity_name });
            QuotaAlterationResult { error_code, error_message, entity: entity.collect() }
        });
        self.respond(header, &AlterClientQuotasResponse { entries: entries.collect(), ..Default::default() });
    }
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
        let kind = QuotaKind::from_name(operation.key)
            .ok_or_else(|| invalid("this quota is not supported; use producer_byte_rate or consumer_byte_rate"))?;
        if !seen.insert((user, kind)) {
            return Err((Code::InvalidRequest, format!("the request names {} twice for this user", kind.name())));
        }
        let rate = if operation.remove { None } else { Some(parse_rate(operation.value)?) };
        let change = Change::SetQuota { user: user.map(str::to_owned), kind, rate };
        change.validate().map_err(|error| invalid(&error))?;
        changes.push(change);
    }
    Ok(changes)
}

fn parse_rate(value: f64) -> Result<NonZeroU64, ApiError> {
    let is_valid = value.fract() == 0.0 && value <= i64::MAX as f64;
    let rate = NonZeroU64::new(value as u64).filter(|_| is_valid);
    rate.ok_or_else(|| invalid("a quota must be a whole number of bytes per second, from 1 to 2^63"))
}
