//! The top-level modules of `config` do not import each other in a circle.

use std::collections::BTreeSet;

use crate::{Split, paths, read, sources};

const CONFIG: &str = "config/src/";

/// Returns the imports that are part of a circle, or lead from one to another. Each file comes with its source.
fn circular_imports(files: &[(&str, String)]) -> BTreeSet<(String, String)> {
    let mut imports = BTreeSet::new();
    for (file, source) in files {
        let module = file.split(['/', '.']).next().unwrap_or(file);
        let code = Split::of(source).code;
        let without_tests = code.split("#[cfg(test)]").next().unwrap_or(&code);
        for (_, path) in paths(without_tests) {
            let inside = if module == "lib" { Some(path.as_str()) } else { path.strip_prefix("crate::") };
            let Some(first) = inside.and_then(|path| path.split("::").next()) else { continue };
            // A name at the root is one of its re-exports.
            let imported = if first.starts_with(char::is_uppercase) { "lib" } else { first };
            if imported != module {
                imports.insert((module.to_owned(), imported.to_owned()));
            }
        }
    }
    loop {
        let before = imports.clone();
        imports.retain(|(from, to)| before.iter().any(|(next, _)| next == to) && before.iter().any(|(_, previous)| previous == from));
        if imports == before {
            return imports;
        }
    }
}

#[test]
fn config_modules_form_no_circle() {
    let planted = [("a.rs", "use crate::b::B;"), ("b/part.rs", "use crate::{A, c::C};"), ("lib.rs", "pub use a::A;")];
    assert_eq!(circular_imports(&planted.map(|(file, source)| (file, source.to_owned()))).len(), 3);

    let all = sources();
    let files: Vec<_> = all.iter().filter_map(|file| Some((file.strip_prefix(CONFIG)?, read(file)))).collect();
    assert!(!files.is_empty());
    assert_eq!(circular_imports(&files), BTreeSet::new());
}
