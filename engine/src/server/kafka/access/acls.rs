//! `DescribeAcls`, `CreateAcls` and `DeleteAcls`.

use walrus_security::SecurityError;
use walrus_security::access::{Access, Change};
use walrus_security::acl::{Acl, AclFilter, Operation, PatternType, Permission, ResourceType};

use super::invalid;
use crate::server::connection::Close;
use crate::server::kafka::connection::{Connection, Header, Request};
use crate::server::kafka::errors::{ApiError, Code, code_and_message};
use crate::server::kafka::messages::access::{
    AclCreation, AclCreationResult, AclDescription, CreateAclsRequest, CreateAclsResponse, DeleteAclsFilterResult,
    DeleteAclsMatchingAcl, DeleteAclsRequest, DeleteAclsResponse, DescribeAclsRequest, DescribeAclsResource,
    DescribeAclsResponse,
};

/// Maximum number of ACLs in a `DeleteAcls` response, which lists an ACL once for every filter that matches it.
const MATCHES_MAX: usize = 2 * Access::ACLS_MAX;

impl Connection {
    pub(in crate::server::kafka) async fn describe_acls(&mut self, request: Request<'_>) -> Result<(), Close> {
        let filter = request.decode()?;
        let access = self.current_access().await?;
        let acls = match access.as_ref().map_err(Clone::clone).and_then(|access| select(access, &filter)) {
            Ok(acls) => acls,
            Err(error) => return self.reject_describe_acls(request, error),
        };
        let by_resource = acls.chunk_by(|one, next| {
            (one.resource_type, &one.resource_name, one.pattern_type)
                == (next.resource_type, &next.resource_name, next.pattern_type)
        });
        let resources = by_resource.map(describe_resource).collect();
        self.respond(request.header, &DescribeAclsResponse { resources, ..Default::default() });
        Ok(())
    }

    pub(in crate::server::kafka) fn reject_describe_acls(
        &mut self,
        request: Request<'_>,
        (error_code, text): ApiError,
    ) -> Result<(), Close> {
        let response = DescribeAclsResponse { error_code, error_message: &text, ..Default::default() };
        self.reject_with::<DescribeAclsRequest<'_>>(request, &response)
    }

    pub(in crate::server::kafka) async fn create_acls(&mut self, request: Request<'_>) -> Result<(), Close> {
        if let Err(error) = self.require_secure_mode() {
            return self.reject_create_acls(request, error);
        }
        let CreateAclsRequest { creations } = request.decode()?;
        let entries = creations.iter().map(|creation| match parse(creation) {
            Ok(acl) => Ok(vec![Change::CreateAcl(acl)]),
            Err(error) => Err(invalid(&error)),
        });
        let results = self.apply(entries.collect()).await?;
        self.respond_to_creations(request.header, results);
        Ok(())
    }

    pub(in crate::server::kafka) fn reject_create_acls(
        &mut self,
        request: Request<'_>,
        error: ApiError,
    ) -> Result<(), Close> {
        let CreateAclsRequest { creations } = request.decode()?;
        self.respond_to_creations(request.header, vec![Err(error); creations.len()]);
        Ok(())
    }

    fn respond_to_creations(&mut self, header: Header, results: Vec<Result<(), ApiError>>) {
        let results = results.into_iter().map(code_and_message);
        let results = results.map(|(error_code, error_message)| AclCreationResult { error_code, error_message });
        self.respond(header, &CreateAclsResponse { results: results.collect(), ..Default::default() });
    }

    pub(in crate::server::kafka) async fn delete_acls(&mut self, request: Request<'_>) -> Result<(), Close> {
        let DeleteAclsRequest { filters } = request.decode()?;
        let access = match self.current_access().await? {
            Ok(access) => access,
            Err(error) => return self.reject_delete_acls(request, error),
        };
        let (mut selections, mut matches_left) = (Vec::new(), MATCHES_MAX);
        for filter in &filters {
            selections.push(select(&access, filter).and_then(|acls| {
                let text = || format!("the filters match more than {MATCHES_MAX} ACLs; send fewer in one request");
                matches_left = matches_left.checked_sub(acls.len()).ok_or_else(|| (Code::PolicyViolation, text()))?;
                Ok(acls)
            }));
            // Each filter visits all ACLs.
            tokio::task::yield_now().await;
        }
        let entries = selections.iter().flatten().flatten().map(|acl| Ok(vec![Change::DeleteAcl(Acl::clone(acl))]));
        let entries = entries.collect();
        let mut results = self.apply(entries).await?.into_iter();
        let filter_results = selections.into_iter().map(|selection| match selection {
            Ok(acls) => {
                let matching_acls = acls.into_iter().zip(&mut results).map(describe_deletion).collect();
                DeleteAclsFilterResult { matching_acls, ..Default::default() }
            }
            Err(error) => failed_filter(error),
        });
        let filter_results = filter_results.collect();
        self.respond(request.header, &DeleteAclsResponse { filter_results, ..Default::default() });
        Ok(())
    }

    pub(in crate::server::kafka) fn reject_delete_acls(
        &mut self,
        request: Request<'_>,
        error: ApiError,
    ) -> Result<(), Close> {
        let DeleteAclsRequest { filters } = request.decode()?;
        let filter_results = std::iter::repeat_n(error, filters.len()).map(failed_filter).collect();
        self.respond(request.header, &DeleteAclsResponse { filter_results, ..Default::default() });
        Ok(())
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
