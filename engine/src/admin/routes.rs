//! Maps a request's path and query to a [`Route`], which names everything that the request will read.

use std::collections::HashMap;
use std::fmt;
use std::ops::{Range, RangeInclusive};
use std::str::FromStr;

use hyper::{StatusCode, Uri};
use walrus_common::types::Offset;

use super::assets::{self, Asset};

/// Maximum number of partitions from which one request reads records.
pub(super) const BROWSED_PARTITIONS_MAX: usize = 100;

/// A request to the admin port, other than a health check.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Route {
    /// A file of the console. It contains no data of the cluster.
    Asset(&'static Asset),
    Metrics,
    /// [`Route::Cluster`] and the first partitions, for scripts.
    Status,
    /// Health, totals and nodes.
    Cluster,
    /// Throughput and latency over time.
    History,
    Topics {
        list: List,
        internal: bool,
    },
    Topic {
        topic: String,
        page: usize,
        unhealthy: bool,
    },
    /// Previews of records. `partitions` is `None` for all.
    Records {
        topic: String,
        partitions: Option<RangeInclusive<u32>>,
        start: Start,
    },
    /// One record with its headers.
    Record {
        topic: String,
        partition: u32,
        offset: Offset,
    },
    /// One step of a search for records.
    Search {
        topic: String,
        search: Search,
    },
    Groups {
        list: List,
    },
    /// A Kafka consumer group, or the cursors of a `GET` group.
    Group {
        group: String,
        is_cursor: bool,
        page: usize,
    },
    Events,
}

/// Selects one page of a list.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct List {
    /// A part of the name, in lower case.
    pub search: String,
    /// Sorts by size or lag, largest first, instead of by name.
    pub largest_first: bool,
    /// Starts at 0.
    pub page: usize,
}

/// An offset in each of several partitions, written as `0:17,1:4`.
pub(super) type Positions = Vec<(u32, Offset)>;

/// Where the message browser reads.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Start {
    Newest,
    Offset(Offset),
    /// Milliseconds since the Unix epoch.
    Time(u64),
    /// The page that ends at these positions.
    Before(Positions),
    /// The page that starts at these positions.
    After(Positions),
    /// The newest records from these positions on. Skips older ones if there are too many.
    Tail(Positions),
}

/// What a search looks for, and where.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Search {
    pub key: Option<String>,
    pub text: Option<String>,
    pub partitions: Option<RangeInclusive<u32>>,
    pub since_ms: Option<u64>,
    pub until_ms: Option<u64>,
    pub cursor: Option<Cursor>,
}

/// Where a search continues, written as `3` or `3:17-900`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Cursor {
    pub partition: u32,
    /// The offsets that remain to be searched, or `None` if the search of this partition has not begun. The end is
    /// fixed when it begins. Otherwise a fast producer could keep the search from ever reaching the next partition.
    pub offsets: Option<Range<Offset>>,
}

impl Cursor {
    pub(super) fn start_of(partition: u32) -> Self {
        Cursor { partition, offsets: None }
    }

    fn parse(text: &str) -> Option<Self> {
        let Some((partition, offsets)) = text.split_once(':') else { return text.parse().ok().map(Self::start_of) };
        let (start, end) = offsets.split_once('-')?;
        let offset = |text: &str| Some(Offset(text.parse::<i64>().ok()?.try_into().ok()?));
        Some(Cursor { partition: partition.parse().ok()?, offsets: Some(offset(start)?..offset(end)?) })
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.partition)?;
        self.offsets.as_ref().map_or(Ok(()), |offsets| write!(f, ":{}-{}", offsets.start, offsets.end))
    }
}

/// Why a request failed, with a text for the user.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Failure(pub StatusCode, pub String);

impl Failure {
    pub(super) fn not_found(text: impl Into<String>) -> Self {
        Failure(StatusCode::NOT_FOUND, text.into())
    }

    fn invalid(name: &str, expected: &str) -> Self {
        Failure(StatusCode::BAD_REQUEST, format!("invalid `{name}`: expected {expected}"))
    }
}

impl Route {
    pub(super) fn parse(uri: &Uri) -> Result<Route, Failure> {
        let query = Query(form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()).into_owned().collect());
        Ok(match uri.path() {
            "/metrics" => Route::Metrics,
            "/status.json" => Route::Status,
            "/api/cluster" => Route::Cluster,
            "/api/history" => Route::History,
            "/api/topics" => Route::Topics { list: query.list()?, internal: query.has("internal") },
            "/api/topic" => {
                Route::Topic { topic: query.text("topic")?, page: query.page()?, unhealthy: query.has("unhealthy") }
            }
            "/api/records" => {
                Route::Records { topic: query.text("topic")?, partitions: query.partitions()?, start: query.start()? }
            }
            "/api/record" => Route::Record {
                topic: query.text("topic")?,
                partition: query.number("partition")?,
                offset: Offset(query.number("offset")?),
            },
            "/api/search" => Route::Search { topic: query.text("topic")?, search: query.search()? },
            "/api/groups" => Route::Groups { list: query.list()? },
            "/api/group" => {
                Route::Group { group: query.text("group")?, is_cursor: query.has("cursor"), page: query.page()? }
            }
            "/api/events" => Route::Events,
            path => {
                Route::Asset(assets::find(path).ok_or_else(|| {
                    Failure::not_found("not found; try /, /status.json, /metrics, /healthz or /readyz")
                })?)
            }
        })
    }
}

struct Query(HashMap<String, String>);

impl Query {
    fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    fn text(&self, name: &str) -> Result<String, Failure> {
        self.0.get(name).cloned().ok_or_else(|| Failure::invalid(name, "a value"))
    }

    fn number<T: FromStr>(&self, name: &str) -> Result<T, Failure> {
        self.text(name)?.trim().parse().map_err(|_| Failure::invalid(name, "a whole number, 0 or more"))
    }

    fn page(&self) -> Result<usize, Failure> {
        if self.has("page") { self.number("page") } else { Ok(0) }
    }

    fn list(&self) -> Result<List, Failure> {
        let search = self.text("search").unwrap_or_default().trim().to_lowercase();
        Ok(List { search, largest_first: self.has("largest"), page: self.page()? })
    }

    fn partitions(&self) -> Result<Option<RangeInclusive<u32>>, Failure> {
        let Some(text) = self.0.get("partition") else { return Ok(None) };
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        match (first.trim().parse(), last.trim().parse()) {
            (Ok(first), Ok(last)) if first <= last => Ok(Some(first..=last)),
            _ => Err(Failure::invalid("partition", "a number, or a range such as 100-199")),
        }
    }

    fn search(&self) -> Result<Search, Failure> {
        let time_ms = |name| self.has(name).then(|| self.number(name)).transpose();
        let invalid = || Failure::invalid("cursor", "the cursor of the previous response");
        Ok(Search {
            key: self.text("key").ok(),
            text: self.text("text").ok(),
            partitions: self.partitions()?,
            since_ms: time_ms("since")?,
            until_ms: time_ms("until")?,
            cursor: self.0.get("cursor").map(|text| Cursor::parse(text).ok_or_else(invalid)).transpose()?,
        })
    }

    fn start(&self) -> Result<Start, Failure> {
        Ok(match ["tail", "before", "after", "offset", "time"].into_iter().find(|name| self.has(name)) {
            Some(name @ "tail") => Start::Tail(self.positions(name)?),
            Some(name @ "before") => Start::Before(self.positions(name)?),
            Some(name @ "after") => Start::After(self.positions(name)?),
            Some(name @ "offset") => Start::Offset(Offset(self.number(name)?)),
            Some(name) => Start::Time(self.number(name)?),
            None => Start::Newest,
        })
    }

    fn positions(&self, name: &str) -> Result<Positions, Failure> {
        let parse = |pair: &str| {
            let (partition, offset) = pair.split_once(':')?;
            Some((partition.parse().ok()?, Offset(offset.parse().ok()?)))
        };
        let positions: Option<Positions> = self.text(name)?.split(',').map(parse).collect();
        let expected = format!("at most {BROWSED_PARTITIONS_MAX} pairs of partition and offset, such as 0:17,1:4");
        positions.filter(|all| all.len() <= BROWSED_PARTITIONS_MAX).ok_or_else(|| Failure::invalid(name, &expected))
    }
}
