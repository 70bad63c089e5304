// test/faults/long/mesh/mixed-releases.test.ts applies the same rule to real nodes of each release.
import t from 'tap'
import { version } from '../../../jobs/version.ts'
import { checkRelease, RELEASE, releaseOfSender } from '../../../mesh/admission/releases.ts'

t.test('the list of releases ends with the release of package.json', async t => {
  t.equal(RELEASE, version.replace(/\.\d+$/, '.0'))
})

t.test('a handshake message without a release is recognized by its form', async t => {
  t.same([{}, { time: 1 }, { time: 1, release: '0.3.0' }].map(releaseOfSender), ['0.1.0', '0.2.0', '0.3.0'])
})

t.test('a release admits the one before it, and names the steps for an older one', async t => {
  const check = (release: string) => () => checkRelease('peer', release, ['0.1.0', '0.2.0', '0.3.0', '0.4.0'])
  t.doesNotThrow(check('0.4.0'))
  t.doesNotThrow(check('0.3.0'))
  t.doesNotThrow(check('0.6.0'), 'a newer release decides for itself')
  t.throws(check('0.2.0'), {
    name: 'AdmissionError',
    exitCode: 2,
    message: 'refused peer: release 0.2.0 cannot be in one mesh with release 0.4.0; upgrade the nodes that run 0.2.0 through 0.3.0'
  })
  t.throws(check('0.1.0'), /through 0\.2\.0 and then 0\.3\.0$/)
})
