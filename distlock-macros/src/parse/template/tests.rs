use proc_macro2::Span;

use super::{Piece, is_format, parse};

/// Prints literals as they are, and placeholders as `[expression|format]` without spaces.
fn shown(template: &str) -> Result<String, Vec<String>> {
    use quote::ToTokens;
    let (pieces, problems) = parse(template, Span::call_site());
    if !problems.is_empty() {
        return Err(problems);
    }
    let show = |piece: &Piece| match piece {
        Piece::Literal(text) => text.clone(),
        Piece::Placeholder(placeholder) => {
            let expr = placeholder.expr.to_token_stream().to_string();
            let format = placeholder.format.value();
            let format = format.trim_matches(['{', '}', ':']);
            format!("[{}|{format}]", expr.replace(' ', ""))
        }
    };
    Ok(pieces.iter().map(show).collect())
}

#[test]
fn templates_are_parsed_as_documented() {
    let table = [
        ("nightly", "nightly"),
        ("order:<id>", "order:[id|]"),
        ("order:{id}", "order:[id|]"),
        ("< id >:{ no }", "[id|]:[no|]"),
        ("<order.id>/x", "[order.id|]/x"),
        ("<Self::KIND>:{self.tenant}", "[Self::KIND|]:[self.tenant|]"),
        ("{req.user_id()}", "[req.user_id()|]"),
        ("<order.items::<u8>()>!", "[order.items::<u8>()|]!"),
        ("{<T as Named>::NAME}", "[<TasNamed>::NAME|]"),
        ("{a > b}", "[a>b|]"),
        ("{match id { A => 1, _ => 2 }}.", "[matchid{A=>1,_=>2}|]."),
        ("{map[\"a}b\"]}", "[map[\"a}b\"]|]"),
        ("{id:04}:{id:?}", "[id|04]:[id|?]"),
        ("<id:>8>:<x:^+#10.3e>", "[id|>8]:[x|^+#10.3e]"),
        ("{a::b:x}", "[a::b|x]"),
        ("{Foo { a: 1 }.b}", "[Foo{a:1}.b|]"),
        ("<<a>>{{b}}", "<a>{b}"),
        ("<id>>>", "[id|]>"),
        ("grün:<größe>", "grün:[größe|]"),
        ("{r#type}", "[r#type|]"),
        ("{a.gen(|n| n)}", "[a.r#gen(|n|n)|]"),
    ];
    for (template, pieces) in table {
        assert_eq!(shown(template).as_deref(), Ok(pieces), "for `{template}`");
    }
}

#[test]
fn template_errors_explain_the_mistake() {
    let table = [
        ("order:<>", "`<>` in the key is empty"),
        ("order:{ }", "`{ }` in the key is empty"),
        (
            "order:<id",
            "unclosed placeholder `<id` in the key; add `>`",
        ),
        (
            "order:{id>",
            "unclosed placeholder `{id>` in the key; add `}`",
        ),
        ("order:id>", "unmatched `>` in the key"),
        ("order:id}", "unmatched `}` in the key"),
        ("<a><b>", "between `<a>` and `<b>`"),
        ("<1 +>", "`<1 +>` in the key is not a valid expression: "),
        ("{id:zz}", "the unknown format `zz`"),
        ("{id:}", "the unknown format ``"),
        ("{id:p}", "the unknown format `p`"),
        ("{id:width$}", "the unknown format `width$`"),
        (
            "<a b>:<id>",
            "`<a b>` in the key is not a valid expression: ",
        ),
    ];
    for (template, part) in table {
        let problems = shown(template).err().unwrap_or_default();
        assert!(
            problems.iter().any(|problem| problem.contains(part)),
            "`{template}`: {problems:?}"
        );
    }
}

#[test]
fn all_problems_in_a_template_are_reported() {
    assert_eq!(
        shown("<>:<a><b>:}").map_err(|problems| problems.len()),
        Err(3)
    );
}

#[test]
fn format_specifiers_follow_the_standard_library() {
    for format in [
        "?", "04", "#?", "x?", "*^8", "<", "<<4", ".2", "+8.3e", "é>3", "#010x",
    ] {
        assert!(is_format(format), "`{format}`");
    }
    for format in ["", "p", "zz", ".", ".*", "4$", "w$", "4 ", "??"] {
        assert!(!is_format(format), "`{format}`");
    }
}

#[test]
fn only_names_that_must_be_parameters_are_treated_as_variables() {
    let table: [(&str, &[&str]); 9] = [
        ("{id}", &["id"]),
        ("{order.lines[n].id(x)}", &["order", "n", "x"]),
        ("{&*a + -b as u8}", &["a", "b"]),
        ("{shard(id)}", &["id"]),
        ("{self.a}", &["self"]),
        ("{LIMIT}", &[]),
        ("{Self::KIND}", &[]),
        ("{config::region}", &[]),
        ("{list.find(|x| x.id)}", &["list"]),
    ];
    for (template, names) in table {
        let (pieces, _) = parse(template, Span::call_site());
        let variables = pieces.iter().flat_map(|piece| match piece {
            Piece::Placeholder(placeholder) => placeholder.variables(),
            Piece::Literal(_) => Vec::new(),
        });
        assert_eq!(variables.collect::<Vec<_>>(), names, "for `{template}`");
    }
}
