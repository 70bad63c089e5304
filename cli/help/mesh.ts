// The help of `mesh` itself. It shows a first job and names every command, and with `--all` it describes them.
import { type Command, Help } from 'commander'
import { wrap } from '../../common/text/index.ts'
import { asksForAll, COLUMNS, row } from './layout.ts'

const FIRST_JOB = `A first job on two machines:
  mesh join --python                 start a node, which prints an invite
  mesh join --python --invite TOKEN  join it from the other machine
  mesh python train.py               run any PyTorch program on both
  mesh train train.py                train as a job that survives either
  mesh status                        show the machines and the jobs
  mesh logs JOB                      follow a job
  mesh stop JOB                      save a checkpoint and stop`

const MORE = `mesh COMMAND --help describes a command, and mesh --help --all every command.
The manual begins with docs/start/tutorial.md.
`

const NOTES = `
Exit codes: 0 success, 1 failure, 2 invalid input, 130 interrupted.
Set NO_COLOR to turn off colours, or CI to turn off the live progress line.
`

export function addMeshHelp(root: Command): void {
  root.configureHelp({
    formatHelp: (_, helper) => (asksForAll(root) ? Help.prototype.formatHelp.call(helper, root, helper) + NOTES : shortHelp(root))
  })
}

function shortHelp(root: Command): string {
  const groups = Map.groupBy(root.commands, command => command.helpGroup())
  const width = Math.max(...Array.from(groups.keys(), heading => heading.length))
  const rows = [...groups].flatMap(([heading, commands]) => {
    const names = wrap(commands.map(command => command.name()).join(', '), COLUMNS - width - 4)
    return names.map((line, i) => row(i === 0 ? heading : '', width, line))
  })
  const description = wrap(root.description(), COLUMNS)
  return ['Usage: mesh [--version] <command> [options]', '', ...description, '', FIRST_JOB, '', 'Commands:', ...rows, '', MORE].join('\n')
}
