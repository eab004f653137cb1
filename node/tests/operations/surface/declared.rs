//! What a release says of itself: its help, its schema, its OpenAPI document and its Python
//! package.

use super::Surface;
use crate::releases::printed;
use serde_json::Value;
use std::path::Path;
use std::process::Command;

/// Flags that the help no longer lists. Each counts for as long as its command accepts it.
const UNLISTED: [(&str, &str); 2] = [
    ("narad topic alter", "--max-acked-ahead <N>"),
    ("narad topic create", "--max-acked-ahead <N>"),
];

/// The items of notes such as `[alias: a, b]`, which may be wrapped.
fn notes<'a>(help: &'a str, opening: &'a str) -> impl Iterator<Item = &'a str> {
    let notes = help.split(opening).skip(1);
    let notes = notes.filter_map(|rest| rest.split([':', ']', '=']).nth(1));
    notes.flat_map(|note| note.split(',')).map(str::trim)
}

impl Surface {
    /// The flags, variables and aliases of a command and of those below it.
    pub(super) fn add_command(&mut self, program: &str, command: &[&str]) {
        let help = printed(Command::new(program).env_clear().args(command).arg("-h"));
        let owner = [&["narad"], command].concat().join(" ");
        for line in help
            .lines()
            .filter(|line| line.find("--") == Some(6) && line.starts_with("  "))
        {
            let flag = line.trim().split("  ").next().unwrap();
            for name in flag
                .split(", ")
                .filter(|name| !["-h", "--help"].contains(name))
            {
                self.add(&owner, name);
            }
        }
        for name in notes(&help, "[env").chain(notes(&help, "[alias")) {
            self.add(&owner, name);
        }

        for (_, flag) in UNLISTED.iter().filter(|(of, _)| *of == owner) {
            let mut trial = Command::new(program);
            trial.env_clear().args(command);
            trial.args(flag.replace("<N>", "1").split(' ')).arg("-h");
            if trial.output().unwrap().status.success() {
                self.add(&owner, *flag);
            }
        }

        let listed = help.lines().skip_while(|line| *line != "Commands:");
        let names = listed
            .take_while(|line| !line.is_empty())
            .filter_map(|line| line.split(' ').nth(2));
        for name in names.filter(|name| !["", "help"].contains(name)) {
            self.add(&owner, name);
            self.add_command(program, &[command, &[name]].concat());
        }
    }

    /// The flags of `serve` that its settings file knows as keys.
    pub(super) fn add_settings(&mut self, program: &str, dir: &Path) {
        let flags = self.0["narad serve"]
            .iter()
            .filter_map(|flag| flag.strip_prefix("--")?.split([' ', '[']).next());
        let keys: Vec<_> = flags.map(|flag| flag.replace('-', "_")).collect();
        let file = dir.join("settings.toml");
        // No setting takes a table, so the check names each key.
        std::fs::write(&file, keys.join(" = {}\n") + " = {}").unwrap();
        let check = Command::new(program)
            .args(["serve", "--check", "--config"])
            .arg(file)
            .output();
        let told = crate::text(&check.unwrap());
        for key in keys {
            let says = |why| told.contains(&format!(" {key}: {why}"));
            if says("") && !says("there is no such") && !says("unknown field") {
                self.add("settings", key);
            }
        }
    }

    /// Methods, fields and enumerants, with the numbers, types and defaults that make their
    /// encoding.
    pub(super) fn add_schema(&mut self, source: &Path) {
        let mut capnp = Command::new("capnp");
        let files = ["common.capnp", "client.capnp", "peer.capnp"];
        let mut schema = printed(
            capnp
                .current_dir(source.join("schema"))
                .args(["compile", "-ocapnp"])
                .args(files),
        );
        for file in files {
            schema = schema.replace(&format!("import \"/{file}\"."), "");
        }

        let mut scope = Vec::new();
        for line in schema.lines() {
            let line = line.split('#').next().unwrap().trim().trim_end_matches(';');
            let owner = format!("rpc {}", scope.join("."));
            match line.splitn(3, ' ').collect::<Vec<_>>()[..] {
                ["interface", name, id] => {
                    self.add(format!("rpc {name}"), id.trim_end_matches(" {"));
                    scope.push(name);
                }
                ["struct" | "enum", name, _] | [name, ..] if line.ends_with('{') => {
                    scope.push(name)
                }
                ["}"] => {
                    scope.pop();
                }
                [name, number, signature] if signature.contains(" -> ") => {
                    let method = format!("{owner}.{name} {number}");
                    self.add(&owner, name);
                    for (side, list) in ["in", "out"].iter().zip(signature.split(" -> ")) {
                        let fields = list
                            .strip_prefix('(')
                            .and_then(|list| list.strip_suffix(')'));
                        for (place, field) in
                            fields.unwrap_or(list).split_terminator(", ").enumerate()
                        {
                            self.add(&method, format!("{side}{place} {field}"));
                        }
                    }
                }
                _ if scope.is_empty() => {}
                _ => self.add(owner, line),
            }
        }
    }

    pub(super) fn add_python(&mut self, source: &Path) {
        let mut python = Command::new("python3");
        python.args(["-B", "tests/operations/surface/names.py"]);
        for line in printed(python.arg(source.join("schema/python/src"))).lines() {
            let (owner, name) = line.split_once('\t').unwrap();
            self.add(format!("python {owner}"), name);
        }
    }

    /// Routes with their options, bodies and statuses, and the fields of each body.
    pub(super) fn add_routes(&mut self, document: &Value) {
        for (path, methods) in entries(&document["paths"]) {
            for (method, route) in entries(methods).filter(|(key, _)| *key != "parameters") {
                let owner = format!("route {path} {}", method.to_uppercase());
                for option in items(&route["parameters"]) {
                    self.add(&owner, format!("?{}", option["name"].as_str().unwrap()));
                }
                let answers =
                    entries(&route["responses"]).filter(|(status, _)| *status != "default");
                for (status, answer) in answers {
                    self.add(&owner, status);
                    self.add_content(&owner, status, answer);
                }
                self.add_content(&owner, "body", &route["requestBody"]);
            }
        }
        for (name, schema) in entries(&document["components"]["schemas"]) {
            self.add_types(&format!("json {name}"), "", schema);
        }
    }

    fn add_content(&mut self, owner: &str, path: &str, body: &Value) {
        for (_, content) in entries(&body["content"]) {
            self.add_types(owner, path, &content["schema"]);
        }
    }

    /// Each type or constant that a JSON schema allows at `path` or below it.
    fn add_types(&mut self, owner: &str, path: &str, schema: &Value) {
        let before = self.0.get(owner).map(|names| names.len());
        let kinds = ["type", "$ref", "const", "enum"].map(|key| &schema[key]);
        let kinds = kinds.into_iter().flat_map(|kind| items(kind).chain([kind]));
        for kind in kinds.filter_map(|kind| kind.as_str()?.rsplit('/').next()) {
            if !["null", "object", "array"].contains(&kind) {
                self.add(owner, format!("{path} {kind}").trim());
            }
        }
        for (name, field) in entries(&schema["properties"]) {
            self.add_types(owner, &format!("{path}.{name}"), field);
        }
        for (key, mark) in [("items", "[]"), ("additionalProperties", ".*")] {
            if schema[key].is_object() {
                self.add_types(owner, &format!("{path}{mark}"), &schema[key]);
            }
        }
        let choices = ["anyOf", "oneOf", "allOf"]
            .iter()
            .flat_map(|key| items(&schema[key]));
        for choice in choices.filter(|choice| choice["type"] != "null") {
            self.add_types(owner, path, choice);
        }
        // A field that takes any JSON has only its name.
        if path.starts_with('.') && before == self.0.get(owner).map(|names| names.len()) {
            self.add(owner, path);
        }
    }
}

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}
