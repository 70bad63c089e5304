// starts processes
// Checks the code blocks of the manual without running them. markdown.ts lists the comments that a block may have.
import { execFileSync } from 'node:child_process'
import { join } from 'node:path'
import t from 'tap'
import ts from 'typescript'
import { separatePythonArguments } from '../../cli/commands/python.ts'
import type { Context } from '../../cli/context.ts'
import { allCommands, program } from '../../cli/program.ts'
import { isRunnable } from '../../scripts/cli-reference.ts'
import { packageEntries } from '../../scripts/entries.ts'
import { root } from '../../scripts/steps.ts'
import { findPython } from '../interop/support/programs.ts'
import { type Block, blocksOf, commandsOf, findFiles } from './markdown.ts'

/** A word in capitals, or one with a shell variable, stands for a value that the reader supplies. */
const PLACEHOLDER = /^[A-Z_]+$|\$/
const SHELL_WORD = /(?:'[^']*'|"(?:\\.|[^"\\])*"|[^\s'"|&;<>()])+|[|&;<>()]/g

const pages = ['README.md', ...findFiles('docs/**/*.md')]
const blocks = pages.flatMap(blocksOf).filter(block => block.checked)
const blocksIn = (...languages: string[]) => blocks.filter(block => languages.includes(block.language))
const placeOf = (block: Block) => `${block.page}:${block.line}`

t.test('every code block names a language that the checks know', async t => {
  const known = ['sh', 'ts', 'js', 'python', 'yaml', 'json', 'csv', 'ini', 'text', 'diff', 'mermaid']
  t.same(blocks.filter(block => !known.includes(block.language)).map(placeOf), [])
})

t.test('the command tree accepts every mesh command', async t => {
  const commands = blocksIn('sh').flatMap(block =>
    commandsOf(block)
      .flatMap(meshCalls)
      .map(args => ({ block, args }))
  )
  t.ok(commands.length > 100, 'the commands were found')
  const refused = commands.flatMap(({ block, args }) => usageErrors(args).map(error => `${placeOf(block)}: ${error}`))
  t.same(refused, [])
  for (const wrong of ['mesh trian', 'npx mesh train --epoch 3', 'srun mesh train --lr fast', 'JOB=$(mesh fetch a)']) {
    t.equal(meshCalls(wrong).flatMap(usageErrors).length, 1, `${wrong} is refused`)
  }
})

t.test('every TypeScript and JavaScript block has correct types', async t => {
  const programs = blocksIn('ts', 'js')
  t.ok(programs.length > 10, 'the programs were found')
  const wrong = { ...programs[0], page: 'wrong.md', line: 1, file: undefined, code: "import { startNode } from 'gradmesh'" }
  t.strictSame(typeErrors([...programs, wrong]), [`wrong.md:1: Module '"gradmesh"' has no exported member 'startNode'.`])
})

const python = findPython()
t.test('every Python block compiles', { skip: python.skip }, async t => {
  const sources = blocksIn('python').map(block => [block.code, placeOf(block)])
  t.ok(sources.length > 5, 'the programs were found')
  const compile = 'import json, sys\nfor code, place in json.load(sys.stdin): compile(code, place, "exec")'
  t.doesNotThrow(() => execFileSync(python.path, ['-c', compile], { input: JSON.stringify(sources), stdio: 'pipe' }))
})

/** Returns the arguments of each call of `mesh` in a command line, also of one that a program such as `srun` makes. */
function meshCalls(line: string): string[][] {
  const calls: string[][] = []
  let args: string[] | undefined
  for (const word of line.match(SHELL_WORD) ?? []) {
    if (/^[|&;<>()]$/.test(word)) args = undefined
    else if (args !== undefined) args.push(word.replace(/'([^']*)'|"((?:\\.|[^"\\])*)"/g, '$1$2'))
    else if (word === 'mesh') {
      args = []
      calls.push(args)
    }
  }
  return calls
}

/** Parses arguments as the command does, with the parser of each flag, but runs nothing. */
function usageErrors(args: string[]): string[] {
  const silent = { write: () => true }
  const mesh = program({ stdout: silent, stderr: silent } as unknown as Context)
  for (const command of allCommands(mesh)) {
    if (isRunnable(command)) command.action(() => {})
    for (const input of [...command.options, ...command.registeredArguments]) {
      const parse = input.parseArg
      if (parse === undefined) continue
      input.argParser((text, before) => {
        try {
          return parse.call(input, text, before)
        } catch (error) {
          if (PLACEHOLDER.test(text)) return before
          throw error
        }
      })
    }
  }
  try {
    const python = mesh.commands.find(command => command.name() === args[0] && args[0] === 'python')
    mesh.parse(python === undefined ? args : separatePythonArguments(args, python), { from: 'user' })
    return []
  } catch (error) {
    // --help and --version end with an error whose exit code is 0.
    return error.exitCode === 0 ? [] : [`mesh ${args.join(' ')}: ${error.message}`]
  }
}

/** Checks each block as a module. The modules of a page share a folder that exists only in memory. */
function typeErrors(programs: Block[]): string[] {
  const modules = new Map(programs.map(block => [join(root, `${block.page}.blocks`, block.file ?? `${block.line}.ts`), block]))
  const { compilerOptions } = ts.readConfigFile(join(root, 'tsconfig.json'), ts.sys.readFile).config
  const options: ts.CompilerOptions = {
    ...ts.convertCompilerOptionsFromJson(compilerOptions, root).options,
    paths: Object.fromEntries(packageEntries().map(entry => [entry.name, [entry.source]])),
    moduleDetection: ts.ModuleDetectionKind.Force,
    noUnusedLocals: false,
    noUnusedParameters: false
  }
  const host = ts.createCompilerHost(options)
  host.jsDocParsingMode = ts.JSDocParsingMode.ParseForTypeErrors
  host.directoryExists = path => path.endsWith('.blocks') || ts.sys.directoryExists(path)
  host.fileExists = path => modules.has(path) || ts.sys.fileExists(path)
  host.readFile = path => (modules.has(path) ? `${modules.get(path).given}\n${modules.get(path).code}` : ts.sys.readFile(path))
  const project = ts.createProgram([...modules.keys()], options, host)
  // Only the blocks are checked, which takes a fraction of the time that the whole package needs.
  return [...modules].flatMap(([path, block]) => {
    const source = project.getSourceFile(path)
    const errors = [...project.getSyntacticDiagnostics(source), ...project.getSemanticDiagnostics(source)]
    return errors.map(error => `${placeOf(block)}: ${ts.flattenDiagnosticMessageText(error.messageText, ' ')}`)
  })
}
