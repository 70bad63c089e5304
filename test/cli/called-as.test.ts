import { chmodSync, mkdirSync, writeFileSync } from 'node:fs'
import { delimiter, join } from 'node:path'
import t from 'tap'
import { calledAs } from '../../cli/called-as.ts'

t.test('the command is called mesh if it is on the PATH, and npx mesh in a clone or a local installation', t => {
  const folder = t.testdir()
  const [installed, local] = [join(folder, 'bin'), join(folder, 'node_modules', '.bin')]
  for (const path of [installed, local]) {
    mkdirSync(path, { recursive: true })
    writeFileSync(join(path, 'mesh'), '')
    chmodSync(join(path, 'mesh'), 0o755)
  }
  t.equal(calledAs({ PATH: ['/nowhere', installed].join(delimiter) }), 'mesh')
  t.equal(calledAs({ PATH: ['/nowhere', local].join(delimiter) }), 'npx mesh', 'npm puts this folder there')
  t.equal(calledAs({}), 'npx mesh')
  t.end()
})
