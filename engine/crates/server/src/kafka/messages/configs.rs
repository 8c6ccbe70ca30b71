//! The messages for configs.

use std::borrow::Cow;

use crate::kafka::authorize::Guarded;
use crate::kafka::errors::Code;
use crate::kafka::wire::{Lazy, message};

message! {
    request DescribeConfigsRequest<'a> {
        resources: Vec<DescribeConfigsResource<'a>>,
        include_synonyms: bool [1..],
        include_documentation: bool [3..],
    }
    request DescribeConfigsResource<'a> {
        resource_type: i8,
        resource_name: Guarded<'a>,
        configuration_keys: Option<Vec<&'a str>>,
    }
    response DescribeConfigsResponse<'a> {
        throttle_time_ms: i32,
        results: Vec<Lazy<'a, DescribeConfigsResult<'a>>>,
    }
    response DescribeConfigsResult<'a> {
        error_code: Code,
        error_message: Option<String>,
        resource_type: i8,
        resource_name: &'a str,
        configs: Vec<DescribeConfigsResourceResult<'a>>,
    }
    response DescribeConfigsResourceResult<'a> {
        name: Cow<'a, str>,
        value: Option<String>,
        read_only: bool,
        is_default: bool [..=0],
        config_source: i8 [1..] = -1,
        is_sensitive: bool,
        synonyms: Vec<DescribeConfigsSynonym<'a>> [1..],
        config_type: i8 [3..],
        documentation: Option<&'a str> [3..],
    }
    response DescribeConfigsSynonym<'a> {
        name: &'a str,
        value: String,
        source: i8,
    }
}

message! {
    request AlterConfigsRequest<'a> {
        resources: Vec<AlterConfigsResource<'a>>,
        validate_only: bool,
    }
    request AlterConfigsResource<'a> {
        resource_type: i8,
        resource_name: Guarded<'a>,
        configs: Vec<AlterableConfig<'a>>,
    }
    request AlterableConfig<'a> {
        name: &'a str,
        value: Option<&'a str>,
    }
    /// Also the response to `IncrementalAlterConfigs`.
    response AlterConfigsResponse<'a> {
        throttle_time_ms: i32,
        responses: Vec<AlterConfigsResourceResponse<'a>>,
    }
    response AlterConfigsResourceResponse<'a> {
        error_code: Code,
        error_message: Option<String>,
        resource_type: i8,
        resource_name: &'a str,
    }
}

message! {
    request IncrementalAlterConfigsRequest<'a> {
        resources: Vec<IncrementalResource<'a>>,
        validate_only: bool,
    }
    request IncrementalResource<'a> {
        resource_type: i8,
        resource_name: Guarded<'a>,
        configs: Vec<IncrementalConfig<'a>>,
    }
    request IncrementalConfig<'a> {
        name: &'a str,
        config_operation: i8,
        value: Option<&'a str>,
    }
}
