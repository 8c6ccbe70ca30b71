//! The messages for ACLs, quotas and users.

use crate::kafka::errors::Code;
use crate::kafka::wire::message;

message! {
    request DescribeAclsRequest<'a> {
        resource_type_filter: i8,
        resource_name_filter: Option<&'a str>,
        pattern_type_filter: i8 [1..] = 3,
        principal_filter: Option<&'a str>,
        host_filter: Option<&'a str>,
        operation: i8,
        permission_type: i8,
    }
    response DescribeAclsResponse<'a> {
        throttle_time_ms: i32,
        error_code: Code,
        error_message: String,
        resources: Vec<DescribeAclsResource<'a>>,
    }
    response DescribeAclsResource<'a> {
        resource_type: i8,
        resource_name: &'a str,
        pattern_type: i8 [1..] = 3,
        acls: Vec<AclDescription<'a>>,
    }
    response AclDescription<'a> {
        principal: &'a str,
        host: &'a str,
        operation: i8,
        permission_type: i8,
    }
}

message! {
    request CreateAclsRequest<'a> {
        creations: Vec<AclCreation<'a>>,
    }
    request AclCreation<'a> {
        resource_type: i8,
        resource_name: &'a str,
        resource_pattern_type: i8 [1..] = 3,
        principal: &'a str,
        host: &'a str,
        operation: i8,
        permission_type: i8,
    }
    response CreateAclsResponse {
        throttle_time_ms: i32,
        results: Vec<AclCreationResult>,
    }
    response AclCreationResult {
        error_code: Code,
        error_message: Option<String>,
    }
}

message! {
    request DeleteAclsRequest<'a> {
        /// A filter has the fields of `DescribeAcls`.
        filters: Vec<DescribeAclsRequest<'a>>,
    }
    response DeleteAclsResponse<'a> {
        throttle_time_ms: i32,
        filter_results: Vec<DeleteAclsFilterResult<'a>>,
    }
    response DeleteAclsFilterResult<'a> {
        error_code: Code,
        error_message: Option<String>,
        matching_acls: Vec<DeleteAclsMatchingAcl<'a>>,
    }
    response DeleteAclsMatchingAcl<'a> {
        error_code: Code,
        error_message: Option<String>,
        resource_type: i8,
        resource_name: &'a str,
        pattern_type: i8 [1..] = 3,
        principal: &'a str,
        host: &'a str,
        operation: i8,
        permission_type: i8,
    }
}

message! {
    request DescribeClientQuotasRequest<'a> {
        components: Vec<QuotaComponent<'a>>,
        strict: bool,
    }
    request QuotaComponent<'a> {
        entity_type: &'a str,
        match_type: i8,
        match_: Option<&'a str>,
    }
    response DescribeClientQuotasResponse<'a> {
        throttle_time_ms: i32,
        error_code: Code,
        error_message: Option<String>,
        entries: Vec<DescribedQuota<'a>>,
    }
    response DescribedQuota<'a> {
        entity: Vec<QuotaEntity<'a>>,
        values: Vec<QuotaValue<'a>>,
    }
    response QuotaEntity<'a> {
        entity_type: &'a str,
        entity_name: Option<&'a str>,
    }
    response QuotaValue<'a> {
        key: &'a str,
        value: f64,
    }
}

message! {
    request AlterClientQuotasRequest<'a> {
        entries: Vec<QuotaAlteration<'a>>,
        validate_only: bool,
    }
    request QuotaAlteration<'a> {
        entity: Vec<AlteredEntity<'a>>,
        ops: Vec<QuotaOperation<'a>>,
    }
    request AlteredEntity<'a> {
        entity_type: &'a str,
        entity_name: Option<&'a str>,
    }
    request QuotaOperation<'a> {
        key: &'a str,
        value: f64,
        remove: bool,
    }
    response AlterClientQuotasResponse<'a> {
        throttle_time_ms: i32,
        entries: Vec<QuotaAlterationResult<'a>>,
    }
    response QuotaAlterationResult<'a> {
        error_code: Code,
        error_message: Option<String>,
        entity: Vec<QuotaEntity<'a>>,
    }
}

message! {
    request DescribeUserScramCredentialsRequest<'a> {
        users: Option<Vec<UserName<'a>>>,
    }
    request UserName<'a> {
        name: &'a str,
    }
    response DescribeUserScramCredentialsResponse<'a> {
        throttle_time_ms: i32,
        error_code: Code,
        error_message: Option<String>,
        results: Vec<DescribedUser<'a>>,
    }
    response DescribedUser<'a> {
        user: &'a str,
        error_code: Code,
        error_message: Option<&'a str>,
        credential_infos: Vec<CredentialInfo>,
    }
    response CredentialInfo {
        mechanism: i8,
        iterations: i32,
    }
}

message! {
    request AlterUserScramCredentialsRequest<'a> {
        deletions: Vec<ScramCredentialDeletion<'a>>,
        upsertions: Vec<ScramCredentialUpsertion<'a>>,
    }
    request ScramCredentialDeletion<'a> {
        name: &'a str,
        mechanism: i8,
    }
    request ScramCredentialUpsertion<'a> {
        name: &'a str,
        mechanism: i8,
        iterations: i32,
        salt: &'a [u8],
        salted_password: &'a [u8],
    }
    response AlterUserScramCredentialsResponse<'a> {
        throttle_time_ms: i32,
        results: Vec<AlteredUser<'a>>,
    }
    response AlteredUser<'a> {
        user: &'a str,
        error_code: Code,
        error_message: Option<String>,
    }
}
