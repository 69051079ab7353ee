//! A rust-analyzer client for a single-file crate that depends on distlock.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Stdio};

use serde_json::{Value, json};

use crate::compiler::root;
use crate::tools;

/// The error codes `ContentModified` and `ServerCancelled`, after which a client should retry.
const OUTDATED: [i64; 2] = [-32801, -32802];

pub(super) struct Editor {
    server: Child,
    messages: BufReader<ChildStdout>,
    uri: String,
    text: String,
    /// The last number that was used as a request ID or document version.
    counter: u64,
}

impl Editor {
    /// Starts the server, and waits until it has loaded the crate.
    pub(super) fn start() -> Editor {
        let folder = create_crate();
        let mut server = tools::command("usr/bin/rust-analyzer")
            .current_dir(&folder)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut editor = Editor {
            messages: BufReader::new(server.stdout.take().unwrap()),
            server,
            uri: format!("file://{}/src/lib.rs", folder.display()),
            text: String::new(),
            counter: 0,
        };

        let settings = json!({
            "rootUri": format!("file://{}", folder.display()),
            "capabilities": { "experimental": { "serverStatusNotification": true } },
            "initializationOptions": {
                "cargo": { "sysrootSrc": tools::file("usr/lib/rustlib/src/rust/library") },
                "cachePriming": { "enable": false },
                "checkOnSave": false,
                "diagnostics": { "experimental": { "enable": true } },
            },
        });
        editor.request("initialize", &settings);
        editor.notify("initialized", &json!({}));
        while editor.receive()["params"]["quiescent"] != true {}

        let document = json!({ "uri": editor.uri, "languageId": "rust", "version": 0, "text": "" });
        editor.notify("textDocument/didOpen", &json!({ "textDocument": document }));
        editor
    }

    /// Replaces the text of the file.
    pub(super) fn write(&mut self, text: &str) {
        text.clone_into(&mut self.text);
        self.counter += 1;
        let change = json!({
            "textDocument": { "uri": self.uri, "version": self.counter },
            "contentChanges": [{ "text": text }],
        });
        self.notify("textDocument/didChange", &change);
    }

    /// Returns the completions at this offset.
    pub(super) fn completions(&mut self, offset: usize) -> Vec<String> {
        let list = self.request("textDocument/completion", &self.place(offset));
        let items = list["items"].as_array().into_iter().flatten();
        items.map(|item| text(&item["filterText"])).collect()
    }

    pub(super) fn hover(&mut self, offset: usize) -> String {
        let hover = self.request("textDocument/hover", &self.place(offset));
        text(&hover["contents"]["value"])
    }

    /// Returns how many places would change if the name at this offset were renamed.
    pub(super) fn renamed_places(&mut self, offset: usize) -> usize {
        let mut params = self.place(offset);
        params["newName"] = json!("renamed");
        let edit = self.request("textDocument/rename", &params);
        edit["documentChanges"][0]["edits"]
            .as_array()
            .map_or(0, Vec::len)
    }

    /// Returns the error and warning messages that rust-analyzer itself reports for the file.
    pub(super) fn diagnostics(&mut self) -> Vec<String> {
        let report = self.request("textDocument/diagnostic", &self.place(0));
        let items = report["items"].as_array().unwrap().iter();
        items.map(|item| text(&item["message"])).collect()
    }

    /// Converts an offset to an LSP position. The text must be ASCII.
    fn place(&self, offset: usize) -> Value {
        let before = &self.text[..offset];
        let line = before.matches('\n').count();
        let character = before.rsplit('\n').next().unwrap().len();
        json!({
            "textDocument": { "uri": self.uri },
            "position": { "line": line, "character": character },
        })
    }

    fn request(&mut self, method: &str, params: &Value) -> Value {
        self.counter += 1;
        let id = self.counter;
        self.send(&json!({ "jsonrpc": "2.0", "id": id, "method": method, "params": params }));

        let mut reply = self.receive();
        while reply["id"] != id || reply["method"].is_string() {
            reply = self.receive();
        }

        match reply["error"]["code"].as_i64() {
            None => reply["result"].take(),
            Some(code) if OUTDATED.contains(&code) => self.request(method, params),
            Some(_) => panic!("`{method}` has failed: {reply}"),
        }
    }

    fn notify(&mut self, method: &str, params: &Value) {
        self.send(&json!({ "jsonrpc": "2.0", "method": method, "params": params }));
    }

    fn send(&mut self, message: &Value) {
        let body = message.to_string();
        let input = self.server.stdin.as_mut().unwrap();
        write!(input, "Content-Length: {}\r\n\r\n{body}", body.len()).unwrap();
    }

    fn receive(&mut self) -> Value {
        let lines = (&mut self.messages).lines().map(Result::unwrap);
        let headers: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
        let length = headers
            .iter()
            .find_map(|header| header.strip_prefix("Content-Length: "))
            .expect("rust-analyzer has exited");

        let mut body = vec![0; length.parse().unwrap()];
        self.messages.read_exact(&mut body).unwrap();
        serde_json::from_slice(&body).unwrap()
    }
}

/// Creates a crate that uses the same dependency versions as this workspace. Its build output is
/// kept for the next test run.
fn create_crate() -> PathBuf {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("editor");
    let manifest = format!(
        "[workspace]\n[package]\nname = 'shop'\nedition = '2024'\n\
         [dependencies]\nasync-trait = '0.1'\ndistlock.path = '{}'\n\
         tracing = {{ version = '0.1', features = ['attributes'] }}\n",
        root().display()
    );

    fs::create_dir_all(folder.join("src")).unwrap();
    fs::write(folder.join("Cargo.toml"), manifest).unwrap();
    fs::write(folder.join("src/lib.rs"), "").unwrap();
    fs::copy(root().join("Cargo.lock"), folder.join("Cargo.lock")).unwrap();
    folder
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}
