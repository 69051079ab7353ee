//! Splits source files into items, such as functions and constants, and finds the items that one
//! of them uses.
//!
//! Names are matched by their text, without type information. If a name could refer to several
//! items, it refers to all of them.

use std::collections::{BTreeMap, BTreeSet};

use proc_macro2::{Delimiter, TokenStream, TokenTree};

/// A function, constant or macro in a test program.
pub(super) struct Item {
    pub(super) file: String,
    pub(super) name: String,
    /// The item's attributes and doc comments, without any spaces.
    pub(super) attributes: Vec<String>,
    /// All of the item's tokens except for its doc comments. Each delimiter is a token.
    pub(super) tokens: Vec<String>,
    /// The type that a method belongs to.
    owner: Option<String>,
    is_public: bool,
}

/// The items of one test program, and of the harness.
#[derive(Default)]
pub(super) struct Items {
    pub(super) all: Vec<Item>,
    by_name: BTreeMap<String, Vec<usize>>,
    /// The tokens of each file's `use` declarations.
    imports: BTreeMap<String, BTreeSet<String>>,
}

impl Item {
    /// Returns whether the token at `position` names a local function, or a variable that is being
    /// declared or that an earlier statement has declared.
    fn defines_name_at(&self, position: usize) -> bool {
        let name = self.tokens.get(position);
        let is_in_scope = |declared: usize| {
            let between = self.tokens.get(declared..position).unwrap_or_default();
            declared == position || between.iter().any(|token| token == ";")
        };

        self.tokens
            .windows(2)
            .enumerate()
            .any(|(at, pair)| match pair {
                [keyword, it] if Some(it) == name => {
                    keyword == "fn" || keyword == "let" && is_in_scope(at + 1)
                }
                _ => false,
            })
    }
}

impl Items {
    pub(super) fn add_file(&mut self, file: &str, code: &str) -> Result<(), String> {
        let tokens = code.parse().map_err(|why| format!("{file}: {why}"))?;
        self.add_block(file, tokens, None);
        Ok(())
    }

    /// Returns the indexes of the items that the token at `position` in `item` may refer to.
    pub(super) fn named_at(&self, item: &Item, position: usize) -> Vec<usize> {
        let before = |distance| {
            let index = position.checked_sub(distance);
            index
                .and_then(|index| item.tokens.get(index))
                .map_or("", String::as_str)
        };
        let name = item.tokens.get(position);
        let candidates = name
            .and_then(|name| self.by_name.get(name))
            .into_iter()
            .flatten();
        let candidates = candidates.filter_map(|&index| Some((index, self.all.get(index)?)));

        let (own, foreign): (Vec<_>, Vec<_>) = candidates
            .filter(|(_, other)| match &other.owner {
                Some(owner) if before(1) == ":" && before(2) == ":" => {
                    before(3) == owner || before(3) == "Self" && item.owner == other.owner
                }
                Some(_) => before(1) == "." && other.tokens.iter().any(|token| token == "self"),
                None if before(1) == ":" && before(2) == ":" => {
                    [module_name(&other.file), "self", "super", "crate"].contains(&before(3))
                }
                None => before(1) != "." || before(2) == ".",
            })
            .filter(|(_, other)| self.is_visible(other, item))
            .partition(|(_, other)| other.file == item.file);

        // A local definition hides all items, and an item in the same file hides the others. That
        // doesn't apply if the name is part of a path or a method call.
        let is_bare = before(1) != "." && before(2) != ":";
        if own.is_empty() && foreign.is_empty() || is_bare && item.defines_name_at(position) {
            return Vec::new();
        }

        let is_hidden = is_bare && !own.is_empty();
        let foreign = foreign.into_iter().filter(|_| !is_hidden);
        own.into_iter()
            .chain(foreign)
            .map(|(index, _)| index)
            .collect()
    }

    fn is_visible(&self, item: &Item, user: &Item) -> bool {
        if item.file == user.file || is_inside(&user.file, &item.file) {
            return true;
        }

        // A test can start a role, or call a method, without importing anything.
        let is_unique = self
            .by_name
            .get(&item.name)
            .is_some_and(|all| all.len() == 1);
        if item.name.starts_with('"') || item.owner.is_some() && item.is_public && is_unique {
            return true;
        }

        // The user, its file or an enclosing module must name the item's type or module.
        let module = item.owner.as_deref().unwrap_or(module_name(&item.file));
        let mut imports = self.imports.iter();
        item.is_public
            && (user.tokens.iter().any(|token| token == module)
                || imports.any(|(file, names)| {
                    (*file == user.file || is_inside(&user.file, file)) && names.contains(module)
                }))
    }

    fn add_block(&mut self, file: &str, block: TokenStream, owner: Option<&str>) {
        let mut trees = Vec::new();
        for tree in block {
            let is_last = match &tree {
                TokenTree::Punct(punct) => punct.as_char() == ';',
                TokenTree::Group(group) => {
                    group.delimiter() == Delimiter::Brace && !ends_with_semicolon(&trees)
                }
                _ => false,
            };

            trees.push(tree);
            if is_last {
                self.add_item(file, &std::mem::take(&mut trees), owner);
            }
        }
    }

    fn add_item(&mut self, file: &str, trees: &[TokenTree], owner: Option<&str>) {
        let words = words(trees);
        let after = |keyword| words.iter().skip_while(|word| *word != keyword).nth(1);

        if after("fn").is_none()
            && let Some(TokenTree::Group(body)) = trees.last()
        {
            if after("mod").is_some() {
                return self.add_block(file, body.stream(), None);
            }
            if after("impl").or(after("trait")).is_some() {
                let names = words.iter().take_while(|word| *word != "where");
                let owner = after("for").or(names.filter(|name| name.len() > 1).last());
                return self.add_block(file, body.stream(), owner.map(String::as_str));
            }
        }

        let (attributes, tokens) = flatten(trees);
        if after("use").is_some() && after("fn").is_none() {
            self.imports
                .entry(file.to_owned())
                .or_default()
                .extend(tokens);
            return;
        }

        let name = ["fn", "const", "static", "macro_rules"]
            .into_iter()
            .find_map(after);
        let Some(name) = name.or(words.first()).cloned() else {
            return;
        };
        let item = Item {
            file: file.to_owned(),
            name,
            attributes,
            tokens,
            owner: owner.map(str::to_owned),
            is_public: words.iter().any(|word| word == "pub"),
        };

        match item.name.as_str() {
            "ROLES" => roles(&item).into_iter().for_each(|role| self.push(role)),
            // No test calls `main`, but `#[tokio::main]` would seem to.
            "main" => {}
            _ => self.push(item),
        }
    }

    fn push(&mut self, item: Item) {
        self.by_name
            .entry(item.name.clone())
            .or_default()
            .push(self.all.len());
        self.all.push(item);
    }
}

/// Splits the table of child processes into one item for each role. A test starts a role by its
/// name, so the item is named after that string.
fn roles(table: &Item) -> Vec<Item> {
    let entries = table.tokens.split(|token| token == "(");
    let entries = entries.filter_map(<[String]>::split_first);
    entries
        .filter(|(name, _)| name.starts_with('"'))
        .map(|(name, function)| Item {
            file: table.file.clone(),
            name: name.clone(),
            attributes: Vec::new(),
            tokens: function.to_vec(),
            owner: None,
            is_public: true,
        })
        .collect()
}

/// Returns whether these tokens begin an item that may contain braces before its end.
fn ends_with_semicolon(trees: &[TokenTree]) -> bool {
    let words = words(trees);
    let mut words = words
        .iter()
        .map(String::as_str)
        .filter(|word| *word != "pub");
    match words.next() {
        Some("const") => words.next() != Some("fn"),
        first => matches!(first, Some("static" | "use")),
    }
}

/// Returns the identifiers and keywords that aren't inside any brackets.
fn words(trees: &[TokenTree]) -> Vec<String> {
    let words = trees
        .iter()
        .filter(|tree| matches!(tree, TokenTree::Ident(_)));
    words.map(ToString::to_string).collect()
}

/// Returns an item's attributes, and all of its tokens except for doc comments.
fn flatten(trees: &[TokenTree]) -> (Vec<String>, Vec<String>) {
    let (mut attributes, mut tokens) = (Vec::new(), Vec::<String>::new());
    for tree in trees {
        let TokenTree::Group(group) = tree else {
            tokens.push(tree.to_string());
            continue;
        };

        let (_, inner) = flatten(&group.stream().into_iter().collect::<Vec<_>>());
        if tokens.last().is_some_and(|token| token == "#") {
            attributes.push(inner.concat());
        }
        if inner.first().is_some_and(|first| first == "doc") {
            continue;
        }

        let (open, close) = match group.delimiter() {
            Delimiter::Brace => ("{", "}"),
            Delimiter::Bracket => ("[", "]"),
            Delimiter::Parenthesis | Delimiter::None => ("(", ")"),
        };
        tokens.push(open.to_owned());
        tokens.extend(inner);
        tokens.push(close.to_owned());
    }
    (attributes, tokens)
}

/// Returns whether `file` belongs to a submodule of the module in `parent`.
fn is_inside(file: &str, parent: &str) -> bool {
    let rest = file.strip_prefix(module_of(parent));
    rest.is_some_and(|rest| rest.starts_with('/'))
}

fn module_name(file: &str) -> &str {
    module_of(file).rsplit('/').next().unwrap_or_default()
}

/// Returns the folder that contains a file's submodules.
fn module_of(file: &str) -> &str {
    let endings = ["/main.rs", "/mod.rs", "/lib.rs", ".rs"];
    let module = endings.iter().find_map(|ending| file.strip_suffix(ending));
    module.unwrap_or(file)
}
