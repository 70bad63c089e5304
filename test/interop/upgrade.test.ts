// starts processes
// Opens the PyTorch run among the fixtures of test/upgrade.
import t from 'tap'
import { assertResumes, unpack } from '../upgrade/fixtures.ts'
import { findPython } from './programs.ts'

const python = findPython('torch')

t.test('a PyTorch run of release 0.2.0 resumes from the code in its folder', { skip: python.skip }, async t => {
  await assertResumes(t, await unpack(t, '0.2.0'), 'pytorch', ['--python', python.path])
})
