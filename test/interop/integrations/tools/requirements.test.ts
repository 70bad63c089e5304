// Builds virtual environments from a local wheel. pip never uses an index here.
import { execFileSync } from 'node:child_process'
import { existsSync, globSync, rmSync, writeFileSync } from 'node:fs'
import { open } from 'node:fs/promises'
import { join } from 'node:path'
import t from 'tap'
import { openEnvironment, packEnvironment } from '../../../../jobs/python/index.ts'
import { findPython, runPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
t.setTimeout(240_000)

t.test('a virtual environment', { skip, timeout: 240_000 }, async t => {
  const root = t.testdir({ wheels: {} })
  const at = (name: string) => join(root, name)
  await runPython(python, new URL('../../fixtures/projects/make_wheel.py', import.meta.url), [at('wheels')])
  // Most nodes run in a virtual environment, whose own packages system_site_packages would hide.
  execFileSync(python, ['-m', 'venv', '--without-pip', '--system-site-packages', at('node')])
  writeFileSync(join(root, globSync('node/lib/*/site-packages', { cwd: root })[0]!, 'of_node.py'), '')
  const node = { python: at('node/bin/python'), environments: at('first') }
  const spec = { requirements: at('requirements.txt') }
  writeFileSync(spec.requirements, `--no-index\n--find-links wheels\n-c ${at('constraints.txt')}\ngreeting\n`)
  writeFileSync(at('constraints.txt'), '')
  const folder = at('job')
  const submitted = await packEnvironment(spec, node, { folder })

  await t.test("has the requirements and the node's packages, and does not install PyTorch again", async t => {
    t.equal(await runPython(submitted.python.python, 'import greeting, of_node; print(greeting.TEXT)'), 'hello\n')
    t.match(globSync('first/*/lib/*/site-packages/*.dist-info', { cwd: root }), { length: 1, 0: /greeting/ })
    t.same(globSync('node/**/greeting*', { cwd: root }), [])
  })

  await t.test('is built once by several workers, after another one was killed while it installed', async t => {
    const other = { ...node, environments: at('second') }
    const lines: string[] = []
    const log = (_: string, added: string[]) => void lines.push(...added)
    // pip waits for this pipe, and opening its other end waits for pip.
    rmSync(at('constraints.txt'))
    execFileSync('mkfifo', [at('constraints.txt')])
    const killed = new AbortController()
    const first = openEnvironment(spec, other, { folder, log, signal: killed.signal })
    const pipe = await open(at('constraints.txt'), 'w')
    t.teardown(() => pipe.close())
    rmSync(at('constraints.txt'))
    writeFileSync(at('constraints.txt'), '')
    const leftover = join(root, globSync('second/*/bin', { cwd: root })[0]!, 'leftover')
    writeFileSync(leftover, '')
    const waiting = [1, 2, 3].map(() => openEnvironment(spec, other, { folder, log }))
    killed.abort()
    await t.rejects(first, { name: 'AbortedError' })
    const paths = new Set((await Promise.all(waiting)).map(({ python }) => python))
    t.equal(paths.size, 1)
    t.same(lines, Array(2).fill('installing the requirements'))
    t.notOk(existsSync(leftover))
    t.equal(await runPython([...paths][0]!, 'import greeting; print(greeting.TEXT)'), 'hello\n')
  })

  await t.test("that cannot be built gives pip's cause in one line, and is not kept", async t => {
    writeFileSync(spec.requirements, '--no-index\n--find-links wheels\ngreeting==2\n')
    const message = /^the requirements cannot be installed: Could not find a version that satisfies the requirement greeting==2 [^\n]*$/
    await t.rejects(packEnvironment(spec, node, { folder: at('failing') }), { exitCode: 2, message })
    t.equal(globSync('first/*/bin', { cwd: root }).length, 1)
  })
})
