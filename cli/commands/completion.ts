import { Argument, Command, type Option } from 'commander'
import type { Context } from '../context.ts'

/** A command together with the words that lead to it, such as `mesh model show`. */
interface Entry {
  path: string
  command: Command
}

export function completionCommand(context: Context): Command {
  return new Command('completion')
    .description('print a script that completes commands and flags; add "source <(mesh completion bash)" to ~/.bashrc, or likewise for zsh')
    .addArgument(new Argument('<shell>', 'the shell').choices(['bash', 'zsh']))
    .action((shell: string, _, command: Command) => {
      const entries = entriesOf(command.parent as Command)
      context.stdout.write(shell === 'bash' ? bashScript(entries) : zshScript(entries))
    })
}

function entriesOf(command: Command, path = command.name()): Entry[] {
  return [{ path, command }, ...subcommandsOf(command).flatMap(child => entriesOf(child, `${path} ${child.name()}`))]
}

function subcommandsOf(command: Command): Command[] {
  return command.createHelp().visibleCommands(command)
}

function optionsOf(command: Command): Option[] {
  return command.createHelp().visibleOptions(command)
}

function choicesOf(command: Command): string[] {
  return command.registeredArguments[0]?.argChoices ?? []
}

function quoted(text: string): string {
  return `'${text.replaceAll("'", "'\\''")}'`
}

/** Where the script offers nothing, such as for the value of a flag, `-o default` makes bash complete file names. */
function bashScript(entries: Entry[]): string {
  const cases = entries.map(({ path, command }) => {
    const words = [...subcommandsOf(command).map(child => child.name()), ...choicesOf(command)]
    const flags = (options: Option[]) => quoted(options.map(option => option.long).join(' '))
    const options = optionsOf(command)
    return `    ${quoted(path)}) words=${quoted(words.join(' '))} flags=${flags(options)} valued=${flags(options.filter(o => o.required))} ;;`
  })
  return `_mesh() {
  local command=mesh current=\${COMP_WORDS[COMP_CWORD]} previous=\${COMP_WORDS[COMP_CWORD-1]} word words flags valued
  for word in "\${COMP_WORDS[@]:1:COMP_CWORD-1}"; do
    case "$command $word" in
      ${entries.map(({ path }) => quoted(path)).join('|')}) command="$command $word" ;;
    esac
  done
  case $command in
${cases.join('\n')}
  esac
  COMPREPLY=()
  [[ " $valued " == *" $previous "* ]] && return
  [[ $current == -* ]] && words=$flags
  COMPREPLY=($(compgen -W "$words" -- "$current"))
}
complete -o default -F _mesh mesh
`
}

/** The script works both when it is sourced and as the file `_mesh` in a folder of `$fpath`. */
function zshScript(entries: Entry[]): string {
  return `#compdef mesh
${entries.map(zshFunction).join('\n')}
if [[ $funcstack[1] == _mesh ]]; then
  _mesh "$@"
else
  (( $+functions[compdef] )) || { autoload -Uz compinit && compinit }
  compdef _mesh mesh
fi
`
}

function zshFunction({ path, command }: Entry): string {
  const name = `_${path.replaceAll(' ', '_')}`
  const summary = (text: string) => text.split(/; | \(/)[0]
  // The asterisk lets a flag be repeated.
  const specs = optionsOf(command).map(({ long, required, description }) => {
    const text = summary(description).replace(/[\\[\]:]/g, '\\$&')
    return quoted(required ? `*${long}[${text}]:value:_files` : `${long}[${text}]`)
  })
  const children = subcommandsOf(command)
  if (children.length === 0) {
    const choices = choicesOf(command)
    if (choices.length > 0) specs.push(quoted(`1:value:(${choices.join(' ')})`))
    else if (command.registeredArguments.length > 0) specs.push("'*:file:_files'")
    return `${name}() {\n  _arguments ${specs.join(' \\\n    ')}\n}`
  }
  return `${name}() {
  local curcontext=$curcontext state state_descr line
  local -A opt_args
  local -a subcommands=(${children.map(child => quoted(`${child.name()}:${summary(child.description())}`)).join('\n    ')})
  _arguments -C ${specs.join(' ')} '1:command:->command' '*::argument:->argument' && return
  case $state in
    command) _describe command subcommands ;;
    argument) (( $+functions[${name}_$words[1]] )) && ${name}_$words[1] ;;
  esac
}`
}
