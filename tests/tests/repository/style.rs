//! Rules for the source tree: file headers, sizes of files and directories, and the order of imports.
//!
//! The import order is checked between the top-level modules of each crate. Sources are read line by line, which relies on
//! the layout that rustfmt gives them.
//!
//! Not here: the checks of rustfmt and clippy.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use kv_tests::files::files_below;
use kv_tests::source_tree::workspace;

/// Lines of code in one file, without comments, blank lines and tests: around 400. A longer file has more than one job.
const PRODUCTION_LINES_MAX: usize = 430;

/// Rust and Python files in one directory of `tests/`. A longer list needs directories by subject.
const TEST_FILES_PER_DIRECTORY_MAX: usize = 25;

/// Workspace members below this directory are frozen programs of released versions, so no rule applies to them.
const FROZEN: &str = "tests/compat";

#[test]
fn every_file_begins_with_a_module_comment() -> Result<()> {
    refuse("files that do not begin with `//!`", |file, text| {
        // A file of unit tests is described by the file it tests.
        let silent = !text.starts_with("//!") && file.file_name().is_some_and(|name| name != "tests.rs");
        silent.then(|| file.display().to_string())
    })
}

#[test]
fn every_test_against_real_nodes_is_run() -> Result<()> {
    let directory = workspace().join("tests/tests");
    let tree = Module::load(String::new(), directory.join("main.rs"), true, false)?;
    let declared: BTreeSet<&PathBuf> = tree.descendants(0).into_iter().map(|(module, _)| &module.file).collect();
    for file in rust_files(&directory)? {
        ensure!(declared.contains(&file), "no `mod` declaration leads to {}", file.display());
    }
    Ok(())
}

#[test]
fn no_directory_of_tests_has_too_many_files() -> Result<()> {
    let mut counts = BTreeMap::<PathBuf, usize>::new();
    for file in files_below(&workspace().join("tests"))? {
        if file.extension().is_some_and(|kind| kind == "rs" || kind == "py") {
            *counts.entry(file.with_file_name("")).or_default() += 1;
        }
    }
    counts.retain(|_, count| *count > TEST_FILES_PER_DIRECTORY_MAX);
    ensure!(counts.is_empty(), "directories of more than {TEST_FILES_PER_DIRECTORY_MAX} source files: {counts:#?}");
    Ok(())
}

#[test]
fn no_file_exceeds_the_line_limit() -> Result<()> {
    refuse(&format!("files of more than {PRODUCTION_LINES_MAX} lines of code"), |file, text| {
        let lines = Source::of(text).production.len();
        (lines > PRODUCTION_LINES_MAX).then(|| format!("{}: {lines}", file.display()))
    })
}

#[test]
fn production_code_does_not_compare_an_error_reason_with_a_literal() -> Result<()> {
    let comparisons = ["reason() == \"", "reason() != \"", "reason == \"", "reason != \""];
    refuse("comparisons that should match the error's variant", |file, text| {
        let path = file.strip_prefix(workspace()).ok()?.to_string_lossy();
        if path.contains("tests/") || path.ends_with("tests.rs") {
            return None;
        }
        let mut lines = Source::of(text).production.into_iter().map(without_comment);
        let line = lines.find(|line| comparisons.iter().any(|comparison| line.contains(comparison)))?;
        Some(format!("{path}: {line}"))
    })
}

#[test]
fn a_module_imports_only_modules_declared_after_it() -> Result<()> {
    let found = Survey::of(&workspace())?.backward_imports;
    ensure!(found.is_empty(), "imports of modules that are declared earlier: {found:#?}");
    Ok(())
}

#[test]
fn the_import_order_is_checked_in_every_production_file() -> Result<()> {
    let missed = Survey::of(&workspace())?.missed;
    ensure!(missed.is_empty(), "files that no `mod` declaration leads to: {missed:#?}");
    Ok(())
}

#[test]
fn a_backward_import_is_found() -> Result<()> {
    let survey = survey_of(&[
        ("lib.rs", "pub mod wiring;\nmod work;\nmod words;\n"),
        ("wiring.rs", "use crate::work::Work;\nuse crate::words;\n"),
        ("work.rs", "use crate::{words::Word, wiring};\n#[cfg(test)]\nmod tests {}\n"),
        ("words.rs", "fn f() { crate::work::go() }\n#[cfg(test)]\nmod tests {\n    use crate::wiring;\n}"),
    ])?;
    assert_imports(&survey, &["words.rs imports work", "work.rs imports wiring"]);
    Ok(())
}

#[test]
fn submodules_are_checked_in_any_workspace_path() -> Result<()> {
    let survey = survey_of(&[
        ("lib.rs", "mod first;\nmod second;\n"),
        ("first.rs", ""),
        ("second/mod.rs", "use crate::first;\nmod inner;\n"),
        ("second/inner.rs", "mod deep;\n"),
        ("second/inner/deep.rs", "use crate::first;\n"),
    ])?;
    assert_imports(&survey, &["second/inner/deep.rs imports first", "second/mod.rs imports first"]);
    Ok(())
}

#[test]
fn programs_are_checked_like_libraries() -> Result<()> {
    let survey = survey_of(&[
        ("main.rs", "mod first;\nmod second;\n"),
        ("first.rs", ""),
        ("second.rs", "use crate::first;\n"),
        ("bin/small.rs", ""),
        ("bin/tool/main.rs", "mod third;\nmod fourth;\n"),
        ("bin/tool/third.rs", ""),
        ("bin/tool/fourth.rs", "use crate::third;\n"),
    ])?;
    assert_imports(&survey, &["bin/tool/fourth.rs imports third", "second.rs imports first"]);
    Ok(())
}

#[test]
fn modules_are_checked_after_test_modules_attributes_and_comments() -> Result<()> {
    let root = "#[cfg(test)]\nmod vectors;\n#[doc(hidden)]\npub(super) mod first; // why\n#[path = \"other.rs\"]\nmod second;\n";
    let survey = survey_of(&[
        ("lib.rs", root),
        ("vectors.rs", "mod more;\n"),
        ("vectors/more.rs", "use crate::first;\n"),
        ("first.rs", "#[cfg(test)]\n#[path = \"first_tests.rs\"]\nmod tests;\n"),
        ("first_tests.rs", ""),
        ("other.rs", "#[cfg(test)]\nuse std::fs;\nuse crate::first;\n"),
    ])?;
    assert_imports(&survey, &["other.rs imports first"]);
    Ok(())
}

#[test]
fn imports_through_the_crate_root_or_super_are_found() -> Result<()> {
    let root =
        "mod first;\nmod second;\nmod third;\nmod fourth;\npub use crate::first::{\n    One, Two as Other,\n};\n";
    let survey = survey_of(&[
        ("lib.rs", root),
        ("first.rs", ""),
        ("second.rs", "use crate::Other;\n"),
        ("third.rs", "use super::second;\nmod inner;\n"),
        ("third/inner.rs", "use super::first;\nuse super::super::second;\n"),
        ("fourth.rs", "// Called by crate::first.\n"),
    ])?;
    assert_imports(&survey, &["second.rs imports first", "third.rs imports second", "third/inner.rs imports second"]);
    Ok(())
}

#[test]
fn a_file_outside_the_module_tree_is_reported() -> Result<()> {
    let survey = survey_of(&[("lib.rs", ""), ("stray.rs", "")])?;
    assert_eq!(Vec::from_iter(survey.missed), ["member/src/stray.rs"]);
    Ok(())
}

#[test]
fn production_code_continues_after_an_item_for_tests() {
    let lines = [
        "struct Disk {",
        "    #[cfg(test)]",
        "    syncs: usize, // counted",
        "    size: u64,",
        "}",
        "#[cfg(all(test, unix))]",
        "/// For tests, and only for tests,",
        "fn helper(",
        "    disk: Disk,",
        ") {",
        "    let table = \"",
        "a row\";",
        "}",
        "",
        "#[cfg(not(test))]",
        "fn work() {}",
    ];
    let production = ["struct Disk {", "    size: u64,", "}", "#[cfg(not(test))]", "fn work() {}"];
    assert_eq!(Source::of(&lines.join("\n")).production, production);
}

#[test]
fn members_come_from_the_manifest_without_frozen_programs() -> Result<()> {
    let manifest = "[workspace]\ndefault-members = [\"a\"]\nmembers = [\n    \"a\", \"a/b\", # not \"c\"\n    \"tests/compat/old\",\n]\n";
    assert_eq!(members(manifest)?, ["a", "a/b"]);
    assert!(members("[workspace]\nmembers = []\n").is_err());
    Ok(())
}

/// Surveys a workspace of one member with these files in its `src`. The workspace's path contains `tests/..`.
fn survey_of(files: &[(&str, &str)]) -> Result<Survey> {
    let directory = tempfile::tempdir()?;
    fs::create_dir(directory.path().join("tests"))?;
    let workspace = directory.path().join("tests/..");
    fs::write(workspace.join("Cargo.toml"), "[workspace]\nmembers = [\"member\"]\n")?;
    for (name, text) in files {
        let file = workspace.join("member/src").join(name);
        fs::create_dir_all(file.parent().context("a file lies in a directory")?)?;
        fs::write(file, text)?;
    }
    Survey::of(&workspace)
}

/// Asserts that the survey missed no file and found exactly these imports.
fn assert_imports(survey: &Survey, expected: &[&str]) {
    assert_eq!(survey.missed, BTreeSet::new());
    assert_eq!(survey.backward_imports, expected.iter().map(|import| format!("member/src/{import}")).collect());
}

/// The result of following the module trees of all workspace members. Paths are relative to the workspace.
struct Survey {
    /// One `FILE imports MODULE` for each import of a top-level module that is declared before the file's own.
    backward_imports: BTreeSet<String>,
    /// Rust files below a member's `src` that were neither examined nor declared under `#[cfg(test)]`.
    missed: BTreeSet<String>,
}

impl Survey {
    fn of(workspace: &Path) -> Result<Self> {
        let relative = |file: &Path| file.strip_prefix(workspace).unwrap_or(file).display().to_string();
        let mut survey = Self { backward_imports: BTreeSet::new(), missed: BTreeSet::new() };
        for member in members(&read(&workspace.join("Cargo.toml"))?)? {
            let src = workspace.join(&member).join("src");
            let files = rust_files(&src)?;
            ensure!(!files.is_empty(), "the workspace member {member} has no Rust files in src");
            let mut reached = BTreeSet::new();
            for root in files.iter().filter(|file| is_crate_root(&src, file)) {
                let tree = Module::load(String::new(), root.clone(), true, false)?;
                reached.extend(tree.descendants(0).into_iter().map(|(module, _)| module.file.clone()));
                let imports = tree.backward_imports().into_iter();
                survey
                    .backward_imports
                    .extend(imports.map(|(file, name)| format!("{} imports {name}", relative(file))));
            }
            survey.missed.extend(files.iter().filter(|file| !reached.contains(*file)).map(|file| relative(file)));
        }
        Ok(survey)
    }
}

/// Whether Cargo takes this file for the root of a library or a program.
fn is_crate_root(src: &Path, file: &Path) -> bool {
    let path = file.strip_prefix(src).unwrap_or(file).to_string_lossy();
    let parts: Vec<&str> = path.split('/').collect();
    matches!(parts.as_slice(), ["lib.rs" | "main.rs"] | ["bin", _] | ["bin", _, "main.rs"])
}

/// A module that has a file of its own.
struct Module {
    name: String,
    file: PathBuf,
    /// The production code; empty if the module is compiled only for tests.
    code: String,
    /// Production modules in the order of their declarations, then test modules.
    children: Vec<Module>,
}

impl Module {
    /// Reads the module and its submodules. With `owns_directory` they lie beside the file, as for `mod.rs`.
    fn load(name: String, file: PathBuf, owns_directory: bool, is_test: bool) -> Result<Self> {
        let text = read(&file)?;
        let source = Source::of(&text);
        let beside = file.parent().context("a file lies in a directory")?;
        let directory = if owns_directory { beside.to_owned() } else { file.with_extension("") };
        let mut children = Vec::new();
        for (lines, is_test) in [(&source.production, is_test), (&source.tests, true)] {
            for (name, path) in declared_modules(lines) {
                let flat = directory.join(format!("{name}.rs"));
                let (file, owns_directory) = match path {
                    Some(path) => (beside.join(path), true),
                    None if flat.is_file() => (flat, false),
                    None => (directory.join(name).join("mod.rs"), true),
                };
                children.push(Self::load(name.to_owned(), file, owns_directory, is_test)?);
            }
        }
        let code = if is_test { String::new() } else { source.production.join("\n") };
        Ok(Self { name, file, code, children })
    }

    /// This module, which is `depth` levels below the crate root, and all modules below it, each with its depth.
    fn descendants(&self, depth: usize) -> Vec<(&Self, usize)> {
        let below = self.children.iter().flat_map(|child| child.descendants(depth + 1));
        [(self, depth)].into_iter().chain(below).collect()
    }

    /// The files below this crate root that import a top-level module declared before their own, with that module.
    fn backward_imports(&self) -> Vec<(&Path, &str)> {
        let owners = self.owners();
        let mut found = Vec::new();
        for (position, top) in self.children.iter().enumerate() {
            for (module, depth) in top.descendants(1) {
                let mut names = names_after("crate::", &module.code);
                names.extend(names_after(&"super::".repeat(depth), &module.code));
                let imported: BTreeSet<&str> =
                    names.iter().filter_map(|name| owners.get(name.as_str()).copied()).collect();
                let earlier = self.children.iter().take(position).map(|earlier| earlier.name.as_str());
                found.extend(earlier.filter(|name| imported.contains(name)).map(|name| (module.file.as_path(), name)));
            }
        }
        found
    }

    /// The top-level module behind each name of this crate root: the module itself, or the source of a re-export.
    fn owners(&self) -> BTreeMap<&str, &str> {
        let modules: BTreeSet<&str> = self.children.iter().map(|child| child.name.as_str()).collect();
        let mut owners = BTreeMap::new();
        for rest in self.code.split("use ").skip(1) {
            let path = rest.split(';').next().unwrap_or_default();
            let path = path.trim_start_matches("crate::").trim_start_matches("self::");
            if let Some(module) = modules.get(first_segment(path).as_str()) {
                let items = path.split([',', '{', '}']).filter_map(|item| item.trim().rsplit([':', ' ']).next());
                owners.extend(items.filter(|name| !name.is_empty()).map(|name| (name, *module)));
            }
        }
        owners.extend(modules.iter().map(|module| (*module, *module)));
        owners
    }
}

/// The lines of code of a file, without blank lines and comment lines.
struct Source<'t> {
    production: Vec<&'t str>,
    /// The items, fields and statements under `#[cfg(test)]`.
    tests: Vec<&'t str>,
}

impl<'t> Source<'t> {
    fn of(text: &'t str) -> Self {
        let indent = |line: &str| line.len() - line.trim_start().len();
        let mut source = Self { production: Vec::new(), tests: Vec::new() };
        let mut test_indent = None;
        let mut in_block = false;
        for line in text.lines() {
            let code = without_comment(line);
            if code.is_empty() {
                continue;
            }
            if test_indent.is_none() && (code == "#[cfg(test)]" || code.starts_with("#[cfg(all(test,")) {
                test_indent = Some(indent(line));
            }
            if test_indent.is_none() {
                source.production.push(line);
                continue;
            }
            source.tests.push(line);
            // rustfmt indents the closing brace of an item like the item's attribute.
            let is_aligned = test_indent == Some(indent(line));
            let is_end = if in_block {
                is_aligned && matches!(code, "}" | "};" | "}," | "});")
            } else {
                code.ends_with(';') || (is_aligned && code.ends_with([',', '}']))
            };
            in_block = !is_end && (in_block || (is_aligned && code.ends_with('{')));
            if is_end {
                test_indent = None;
            }
        }
        source
    }
}

/// The trimmed line without its `//` comment.
fn without_comment(line: &str) -> &str {
    let line = line.trim();
    if line.starts_with("//") { "" } else { line.split(" //").next().unwrap_or(line).trim_end() }
}

/// The name and the `#[path]` of each `mod name;`, in order.
fn declared_modules<'t>(lines: &[&'t str]) -> Vec<(&'t str, Option<&'t str>)> {
    let mut found = Vec::new();
    let mut path = None;
    for line in lines.iter().copied().map(without_comment) {
        if let Some(attribute) = line.strip_prefix("#[path = \"") {
            path = attribute.strip_suffix("\"]");
        } else if let Some((visibility, name)) = line.strip_suffix(';').and_then(|line| line.split_once("mod "))
            && (visibility.is_empty() || visibility.starts_with("pub"))
            && name == first_segment(name)
        {
            found.push((name, path.take()));
        }
    }
    found
}

/// The segment that follows `prefix` in each path that contains it, in `{...}` groups too.
fn names_after(prefix: &str, code: &str) -> Vec<String> {
    let mut found = Vec::new();
    for rest in code.split(prefix).skip(1) {
        match rest.strip_prefix('{') {
            None => found.push(first_segment(rest)),
            Some(group) => found.extend(top_level_items(group).into_iter().map(first_segment)),
        }
    }
    found
}

fn first_segment(path: &str) -> String {
    path.trim_start().chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect()
}

/// The items of a `{...}` group whose opening brace is already gone.
fn top_level_items(group: &str) -> Vec<&str> {
    let (mut depth, mut begin, mut items) = (0_usize, 0, Vec::new());
    for (at, c) in group.char_indices() {
        match c {
            '{' => depth += 1,
            '}' if depth == 0 => {
                items.extend(group.get(begin..at));
                return items;
            }
            '}' => depth -= 1,
            ',' if depth == 0 => {
                items.extend(group.get(begin..at));
                begin = at + 1;
            }
            _ => {}
        }
    }
    items
}

/// The directories of the members that a workspace manifest lists, without the frozen ones.
fn members(manifest: &str) -> Result<Vec<String>> {
    let lines: Vec<&str> = manifest.lines().filter_map(|line| line.split('#').next()).collect();
    let manifest = lines.join("\n");
    let (_, rest) = manifest.split_once("\nmembers = [").context("Cargo.toml has no list of members")?;
    let (list, _) = rest.split_once(']').context("the list of members has no end")?;
    let quoted = list.split('"').skip(1).step_by(2);
    let members: Vec<String> =
        quoted.filter(|member| !Path::new(member).starts_with(FROZEN)).map(str::to_owned).collect();
    ensure!(!members.is_empty(), "Cargo.toml lists no members");
    Ok(members)
}

/// The Rust files below a directory, which need not exist.
fn rust_files(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut files = if directory.is_dir() { files_below(directory)? } else { Vec::new() };
    files.retain(|file| file.extension().is_some_and(|kind| kind == "rs"));
    Ok(files)
}

/// Fails with everything that `find` reports in the Rust files of the workspace.
fn refuse(heading: &str, find: impl Fn(&Path, &str) -> Option<String>) -> Result<()> {
    let mut found = Vec::new();
    for member in members(&read(&workspace().join("Cargo.toml"))?)? {
        for directory in ["src", "tests"] {
            for file in rust_files(&workspace().join(&member).join(directory))? {
                found.extend(find(&file, &read(&file)?));
            }
        }
    }
    ensure!(found.is_empty(), "{heading}:\n{}", found.join("\n"));
    Ok(())
}

fn read(file: &Path) -> Result<String> {
    fs::read_to_string(file).with_context(|| format!("reading {}", file.display()))
}
