//! The settings that are in effect, as `--check-config` prints them and `DescribeConfigs` reports them.

use std::fmt;
use std::sync::Arc;

/// One setting as text.
#[derive(Clone)]
pub struct Listed {
    pub(crate) section: String,
    pub(crate) name: String,
    /// At most one, unless the setting is a list.
    pub(crate) values: Vec<String>,
    pub(crate) is_list: bool,
    /// `None` for the default.
    pub(crate) source: Option<String>,
}

impl Listed {
    /// Returns the long flag without its leading dashes.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the value, or `None` if there is none. The items of a list may contain commas, so spaces separate them.
    pub fn value(&self) -> Option<String> {
        (!self.values.is_empty()).then(|| self.values.join(" "))
    }

    /// Returns where the value comes from, such as `command line` or `walrus.toml:3`.
    pub fn source(&self) -> &str {
        self.source.as_deref().unwrap_or("default")
    }

    pub fn is_default(&self) -> bool {
        self.source.is_none()
    }
}

/// The settings in the order of `--help`. It displays as a TOML file, with the source of each value in a comment.
#[derive(Clone, Default)]
pub struct Listing(Arc<[Listed]>);

impl Listing {
    pub fn settings(&self) -> &[Listed] {
        &self.0
    }

    /// Returns a copy in which the setting `name` has a value that was chosen after loading.
    #[must_use]
    pub fn with(&self, name: &str, value: &str, source: &str) -> Self {
        let mut settings = self.0.to_vec();
        for setting in settings.iter_mut().filter(|setting| setting.name == name) {
            setting.values = vec![value.to_owned()];
            setting.source = Some(source.to_owned());
        }
        Listing(settings.into())
    }
}

impl FromIterator<Listed> for Listing {
    fn from_iter<T: IntoIterator<Item = Listed>>(settings: T) -> Self {
        Listing(settings.into_iter().collect())
    }
}

impl fmt::Debug for Listing {
    /// Omits the settings, which the [`Config`](super::Config) around it shows already.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Listing").finish_non_exhaustive()
    }
}

impl fmt::Display for Listing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, section) in self.0.chunk_by(|a, b| a.section == b.section).enumerate() {
            writeln!(f, "{}# {}", if index == 0 { "" } else { "\n" }, section[0].section)?;
            for setting in section {
                let values: Vec<String> = setting.values.iter().map(|value| to_toml(value)).collect();
                let entry = match values.first() {
                    _ if setting.is_list => format!("{} = [{}]", setting.name, values.join(", ")),
                    Some(value) => format!("{} = {value}", setting.name),
                    None => format!("# {} is not set", setting.name),
                };
                writeln!(f, "{entry:<47} # {}", setting.source())?;
            }
        }
        Ok(())
    }
}

fn to_toml(value: &str) -> String {
    let is_number = value.parse::<i64>().is_ok_and(|number| number.to_string() == value);
    if is_number || value.parse::<bool>().is_ok() { value.to_owned() } else { toml::Value::from(value).to_string() }
}
