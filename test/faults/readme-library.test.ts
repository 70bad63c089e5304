// starts processes
import { execFile } from 'node:child_process'
import { promisify } from 'node:util'
import t from 'tap'
import { blocksOf } from '../docs/markdown.ts'

t.test("the README's TypeScript program trains, and ends by itself", async t => {
  const { code } = blocksOf('README.md').find(block => block.language === 'ts')!
  const cwd = t.testdir({ 'train.mts': code.replace("'gradmesh'", `'${import.meta.resolve('../../index.ts')}'`) })
  const env = { ...process.env, FORCE_COLOR: '0' }
  const { stdout } = await promisify(execFile)(process.execPath, ['train.mts'], { cwd, env })
  t.ok(Number(stdout) > 0.2, `the accuracy of ${stdout.trim()} is over twice that of a guess`)
})
