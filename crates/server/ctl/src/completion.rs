//! Shell completion of commands and flags. Unlike etcd's, the scripts contain neither descriptions nor completions of
//! values.

use crate::command_line::{Command, Program};

pub(crate) const SHELLS: &[&str] = &["bash", "zsh", "fish", "powershell"];

macro_rules! long {
    ($name:literal) => {
        concat!(
            "To load completions:\n\nBash:\n\n  $ source <(",
            $name,
            " completion bash)\n\n  # To load completions for each session, execute once:\n  # Linux:\n  $ ",
            $name,
            " completion bash > /etc/bash_completion.d/",
            $name,
            "\n  # macOS:\n  $ ",
            $name,
            " completion bash > /usr/local/etc/bash_completion.d/",
            $name,
            "

Zsh:

  # If shell completion is not already enabled in your environment,
  # you will need to enable it.  You can execute the following once:

  $ echo \"autoload -U compinit; compinit\" >> ~/.zshrc

  # To load completions for each session, execute once:
  $ ",
            $name,
            " completion zsh > \"${fpath[1]}/_",
            $name,
            "\"\n\n  # You will need to start a new shell for this setup to take effect.\n\nfish:\n\n  $ ",
            $name,
            " completion fish | source\n\n  # To load completions for each session, execute once:\n  $ ",
            $name,
            " completion fish > ~/.config/fish/completions/",
            $name,
            ".fish\n\nPowerShell:\n\n  PS> ",
            $name,
            " completion powershell | Out-String | Invoke-Expression

  # To load completions for every new session, run:
  PS> ",
            $name,
            " completion powershell > ",
            $name,
            ".ps1\n  # and source this file from your PowerShell profile.\n"
        )
    };
}

pub(crate) const LONG_ETCDCTL: &str = long!("etcdctl");
pub(crate) const LONG_ETCDUTL: &str = long!("etcdutl");

/// The path of each command below the program, with the words that can follow it.
fn places(program: &'static Program) -> Vec<(String, Vec<String>)> {
    fn walk(command: &'static Command, path: &str, above: &[String], found: &mut Vec<(String, Vec<String>)>) {
        let flag_words =
            |flags: &'static [crate::command_line::Flag]| flags.iter().map(|flag| format!("--{}", flag.name));
        let inherited: Vec<String> = above.iter().cloned().chain(flag_words(command.persistent)).collect();
        let commands = command.commands.iter().filter(|command| !command.hidden);
        let mut words: Vec<String> = commands.clone().map(|command| command.name().to_owned()).collect();
        words.extend(flag_words(command.flags));
        words.extend(inherited.iter().cloned());
        found.push((path.to_owned(), words));
        for below in commands {
            walk(
                below,
                format!("{path} {}", below.name()).trim_start(),
                &inherited,
                found,
            );
        }
    }
    let mut found = Vec::new();
    walk(&program.root, "", &["--help".to_owned()], &mut found);
    found
}

/// The completion script for one of [`SHELLS`].
pub(crate) fn script(program: &'static Program, shell: &str) -> String {
    let name = program.root.name();
    let places = places(program);
    match shell {
        "bash" => bash(name, &places),
        "zsh" => zsh(name, &places),
        "fish" => fish(name, &places),
        _ => powershell(name, &places),
    }
}

/// Formats the branches of a `case` statement that sets `words` for each command path.
fn cases(places: &[(String, Vec<String>)]) -> String {
    places
        .iter()
        .map(|(path, words)| format!("    \"{path}\") words=\"{}\" ;;\n", words.join(" ")))
        .collect()
}

fn bash(name: &str, places: &[(String, Vec<String>)]) -> String {
    format!(
        "# bash completion for {name}
__{name}_complete() {{
  local path=\"\" word words i
  for ((i = 1; i < COMP_CWORD; i++)); do
    word=${{COMP_WORDS[i]}}
    [[ $word == -* ]] || path=\"${{path:+$path }}$word\"
  done
  case \"$path\" in
{}    *) words=\"\" ;;
  esac
  COMPREPLY=($(compgen -W \"$words\" -- \"${{COMP_WORDS[COMP_CWORD]}}\"))
}}
complete -o default -F __{name}_complete {name}
",
        cases(places)
    )
}

fn zsh(name: &str, places: &[(String, Vec<String>)]) -> String {
    format!(
        "#compdef {name}
_{name}() {{
  local path_words=\"\" word words_here i
  for ((i = 2; i < CURRENT; i++)); do
    word=${{words[i]}}
    [[ $word == -* ]] || path_words=\"${{path_words:+$path_words }}$word\"
  done
  case \"$path_words\" in
{}    *) words_here=\"\" ;;
  esac
  compadd -- ${{=words_here}}
}}
compdef _{name} {name}
",
        cases(places).replace("words=", "words_here=")
    )
}

fn fish(name: &str, places: &[(String, Vec<String>)]) -> String {
    let mut out = format!(
        "# fish completion for {name}
function __{name}_path
  set -l path
  for word in (commandline -opc)[2..-1]
    string match -q -- '-*' $word; or set -a path $word
  end
  echo \"$path\"
end
complete -c {name} -f
"
    );
    for (path, words) in places {
        out.push_str(&format!(
            "complete -c {name} -n 'test (__{name}_path) = \"{path}\"' -a '{}'\n",
            words.join(" ")
        ));
    }
    out
}

fn powershell(name: &str, places: &[(String, Vec<String>)]) -> String {
    let mut out = format!(
        "# powershell completion for {name}
Register-ArgumentCompleter -Native -CommandName '{name}' -ScriptBlock {{
  param($wordToComplete, $commandAst, $cursorPosition)
  $places = @{{
"
    );
    for (path, words) in places {
        let words: Vec<String> = words.iter().map(|word| format!("'{word}'")).collect();
        out.push_str(&format!("    '{path}' = @({})\n", words.join(", ")));
    }
    out.push_str(
        "  }
  $given = @($commandAst.CommandElements | Select-Object -Skip 1 | ForEach-Object { $_.ToString() })
  $path = ($given | Where-Object { $_ -notlike '-*' -and $_ -ne $wordToComplete }) -join ' '
  $places[$path] | Where-Object { $_ -like \"$wordToComplete*\" }
}
",
    );
    out
}
