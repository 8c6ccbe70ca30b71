//! `DescribeAcls`, `CreateAcls` and `DeleteAcls`.

use walrus_security::SecurityError;
use walrus_security::access::{Access, Change};
use walrus_security::acl::{Acl, AclFilter, Operation, PatternType, Permission, ResourceType};
use walrus_server::connection::Close;
use walrus_server::kafka::errors::{ApiError, Code, code_and_message};
use walrus_server::kafka::handler::RequestContext;
use walrus_server::kafka::messages::access::{
    AclCreation, AclCreationResult, AclDescription, CreateAclsRequest, CreateAclsResponse, DeleteAclsFilterResult,
    DeleteAclsMatchingAcl, DeleteAclsRequest, DeleteAclsResponse, DescribeAclsRequest, DescribeAclsResource,
    DescribeAclsResponse,
};

use super::{apply, current_access, invalid};
use crate::requirement::Reject;

/// Maximum number of ACLs in a `DeleteAcls` response, which lists an ACL once for every filter that matches it.
const MATCHES_MAX: usize = 2 * Access::ACLS_MAX;

pub(crate) async fn describe_acls<'a>(
    context: &'a RequestContext<'_>,
    request: DescribeAclsRequest<'a>,
) -> DescribeAclsResponse<'a> {
    let acls = match current_access(context).await.and_then(|access| select(access, &request)) {
        Ok(acls) => acls,
        Err(error) => return request.reject(error),
    };
    let by_resource = acls.chunk_by(|one, next| {
        (one.resource_type, &one.resource_name, one.pattern_type)
            == (next.resource_type, &next.resource_name, next.pattern_type)
    });
    DescribeAclsResponse { resources: by_resource.map(describe_resource).collect(), ..Default::default() }
}

impl<'a> Reject<DescribeAclsResponse<'a>> for DescribeAclsRequest<'a> {
    fn reject(self, (error_code, text): ApiError) -> DescribeAclsResponse<'a> {
        DescribeAclsResponse { error_code, error_message: text, ..Default::default() }
    }
}

pub(crate) async fn create_acls(
    context: &RequestContext<'_>,
    request: CreateAclsRequest<'_>,
) -> Result<CreateAclsResponse, Close> {
    let entries = request.creations.iter().map(|creation| match parse(creation) {
        Ok(acl) => Ok(vec![Change::CreateAcl(acl)]),
        Err(error) => Err(invalid(&error)),
    });
    let entries = entries.collect();
    apply(context, entries).await.map(creation_response)
}

impl Reject<CreateAclsResponse> for CreateAclsRequest<'_> {
    fn reject(self, error: ApiError) -> CreateAclsResponse {
        creation_response(vec![Err(error); self.creations.len()])
    }
}

fn creation_response(results: Vec<Result<(), ApiError>>) -> CreateAclsResponse {
    let results = results.into_iter().map(code_and_message);
    let results = results.map(|(error_code, error_message)| AclCreationResult { error_code, error_message });
    CreateAclsResponse { results: results.collect(), ..Default::default() }
}

pub(crate) async fn delete_acls<'a>(
    context: &'a RequestContext<'_>,
    request: DeleteAclsRequest<'a>,
) -> Result<DeleteAclsResponse<'a>, Close> {
    let access = match current_access(context).await {
        Ok(access) => access,
        Err(error) => return Ok(request.reject(error)),
    };
    let mut selections = Vec::new();
    let mut matches_left = MATCHES_MAX;
    for filter in &request.filters {
        selections.push(select(access, filter).and_then(|acls| {
            let text = || format!("the filters match more than {MATCHES_MAX} ACLs; send fewer in one request");
            matches_left = matches_left.checked_sub(acls.len()).ok_or_else(|| (Code::PolicyViolation, text()))?;
            Ok(acls)
        }));
        // Each filter scans all ACLs, so yield between filters to let other connections run.
        tokio::task::yield_now().await;
    }
    let entries = selections.iter().flatten().flatten().map(|acl| Ok(vec![Change::DeleteAcl(Acl::clone(acl))]));
    let entries = entries.collect();
    let mut results = apply(context, entries).await?.into_iter();
    let filter_results = selections.into_iter().map(|selection| match selection {
        Ok(acls) => {
            let matching_acls = acls.into_iter().zip(&mut results).map(describe_deletion).collect();
            DeleteAclsFilterResult { matching_acls, ..Default::default() }
        }
        Err(error) => failed_filter(error),
    });
    Ok(DeleteAclsResponse { filter_results: filter_results.collect(), ..Default::default() })
}

impl<'a> Reject<DeleteAclsResponse<'a>> for DeleteAclsRequest<'a> {
    fn reject(self, error: ApiError) -> DeleteAclsResponse<'a> {
        let filter_results = std::iter::repeat_n(error, self.filters.len()).map(failed_filter).collect();
        DeleteAclsResponse { filter_results, ..Default::default() }
    }
}

fn parse(creation: &AclCreation<'_>) -> Result<Acl, SecurityError> {
    Ok(Acl {
        resource_type: ResourceType::from_code(creation.resource_type)?,
        resource_name: creation.resource_name.to_owned(),
        pattern_type: PatternType::from_code(creation.resource_pattern_type)?,
        principal: creation.principal.to_owned(),
        host: creation.host.to_owned(),
        operation: Operation::from_code(creation.operation)?,
        permission: Permission::from_code(creation.permission_type)?,
    })
}

/// Returns the ACLs that match a filter, sorted by resource.
fn select<'a>(access: &'a Access, sent: &DescribeAclsRequest<'_>) -> Result<Vec<&'a Acl>, ApiError> {
    let filter = AclFilter {
        resource_type: sent.resource_type_filter,
        resource_name: sent.resource_name_filter,
        pattern_type: sent.pattern_type_filter,
        principal: sent.principal_filter,
        host: sent.host_filter,
        operation: sent.operation,
        permission: sent.permission_type,
    };
    filter.validate().map_err(|error| invalid(&error))?;
    Ok(access.acls.iter().filter(|acl| filter.matches(acl)).collect())
}

fn describe_resource<'a>(acls: &[&'a Acl]) -> DescribeAclsResource<'a> {
    let descriptions = acls.iter().map(|&acl| AclDescription {
        principal: &acl.principal,
        host: &acl.host,
        operation: acl.operation.code(),
        permission_type: acl.permission.code(),
    });
    DescribeAclsResource {
        resource_type: acls[0].resource_type.code(),
        resource_name: &acls[0].resource_name,
        pattern_type: acls[0].pattern_type.code(),
        acls: descriptions.collect(),
    }
}

fn describe_deletion((acl, result): (&Acl, Result<(), ApiError>)) -> DeleteAclsMatchingAcl<'_> {
    let (error_code, error_message) = code_and_message(result);
    DeleteAclsMatchingAcl {
        error_code,
        error_message,
        resource_type: acl.resource_type.code(),
        resource_name: &acl.resource_name,
        pattern_type: acl.pattern_type.code(),
        principal: &acl.principal,
        host: &acl.host,
        operation: acl.operation.code(),
        permission_type: acl.permission.code(),
    }
}

fn failed_filter<'a>((error_code, text): ApiError) -> DeleteAclsFilterResult<'a> {
    DeleteAclsFilterResult { error_code, error_message: Some(text), ..Default::default() }
}
