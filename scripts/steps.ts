import { spawnSync } from 'node:child_process'
import { dirname } from 'node:path'
import { type ParseArgsConfig, parseArgs } from 'node:util'

/** The root of the clone that contains this file. */
export const root = dirname(import.meta.dirname)

/** Runs a program from node_modules with this Node.js and terminal. If it fails, this process exits with the same code. */
export function step(program: string, args: string[]): void {
  const { status, signal, error } = spawnSync(process.execPath, [`${root}/node_modules/${program}`, ...args], {
    cwd: root,
    stdio: 'inherit'
  })
  if (error !== undefined) throw error
  if (signal !== null) process.kill(process.pid, signal)
  if (status !== 0) process.exit(status ?? 1)
}

/** Prints a message and ends the process. The default code means that the input is invalid. */
export function fail(message: string, code = 2): never {
  console.error(message)
  process.exit(code)
}

/** Parses the flags and the positional arguments of this process. After a mistake, it prints `usage` and ends the process. */
export function parseCommandLine<const T extends ParseArgsConfig['options']>(usage: string, options: T) {
  try {
    return parseArgs({ allowPositionals: true, options })
  } catch (error) {
    return fail(`${(error as Error).message}\n${usage}`)
  }
}

export const biome = '@biomejs/biome/bin/biome'
/** TypeScript 7 has no API for JavaScript, so the package `typescript` stays at version 6 for TypeDoc and the tests that read source. */
export const tsc = '@typescript/native/bin/tsc'

/**
 * The options of scripts that compile or install before they test. `--prepare-only` stops after that phase, and `--prepared` starts after
 * it. CI uses them to prepare at low priority while other tests run.
 */
export const PHASE_OPTIONS = { 'prepare-only': { type: 'boolean', default: false }, prepared: { type: 'boolean', default: false } } as const
