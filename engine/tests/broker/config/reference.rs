//! `docs/reference/configuration.md` and `--help` describe every setting.

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/configuration.md");
const MARKER: &str = "<!-- The rest is generated: UPDATE_DOCS=1 cargo test --test broker reference -->\n";

fn tables() -> String {
    let (mut text, command) = (String::new(), walrus_config::command());
    let mut section = None;
    for flag in command.get_arguments().filter(|flag| !flag.is_hide_set()) {
        let Some(heading) = flag.get_help_heading() else { continue };
        if section.replace(heading) != Some(heading) {
            text += &format!("\n### {heading}\n\n| Flag | Default | Description |\n|---|---|---|\n");
        }
        let value = flag.get_value_names().filter(|_| !flag.is_require_equals_set());
        let value = value.map_or_default(|names| format!(" {}", names[0]));
        let default = flag.get_default_values().first().map_or_default(|it| format!("`{}` ", it.display()));
        let aliases = flag.get_visible_aliases().unwrap_or_default();
        let aliases: String = aliases.iter().map(|alias| format!(" Alias: `--{alias}`.")).collect();
        let (name, help) = (flag.get_long().expect("a long flag"), flag.get_help().expect("a description"));
        text += &format!("| `--{name}{value}` | {default}| {}.{aliases} |\n", help.to_string().trim_end_matches('.'));
    }
    text
}

#[test]
fn the_configuration_reference_matches_the_code() {
    let page = std::fs::read_to_string(PAGE).expect("the page exists");
    let (introduction, generated) = page.split_once(MARKER).expect("the page has the marker");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(PAGE, [introduction, MARKER, &tables()].concat()).expect("the page is written");
    } else {
        assert_eq!(generated, tables(), "run UPDATE_DOCS=1 cargo test --test broker reference");
    }
}

#[test]
fn the_help_has_sections_and_prints_each_default_once() {
    let mut command = walrus_config::command().term_width(0);
    let help = command.render_long_help().to_string();
    let with_default = command.get_arguments().filter(|flag| flag.get_help_heading().is_some() && !flag.is_hide_set());
    let with_default = with_default.filter(|flag| !flag.get_default_values().is_empty()).count();
    assert_eq!(help.matches("[default: ").count(), with_default);
    assert!(help.contains("\nAdmin port:\n") && help.contains("[default: 8MiB]"), "{help}");
}

#[test]
fn the_short_help_has_only_the_flags_of_a_first_start() {
    let help = walrus_config::command().term_width(0).render_help().to_string();
    let flags = help.lines().filter(|line| line.trim_start().starts_with("--")).count();
    assert!(flags == 13 && help.contains("--data-dir") && help.contains("`walrus --help`"), "{help}");
}
