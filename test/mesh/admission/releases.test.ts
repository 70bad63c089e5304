// test/faults/long/mesh/mixed-releases.test.ts applies the same rule to real nodes.
import t from 'tap'
import { version } from '../../../jobs/version.ts'
import { checkRelease, OLDEST_PEER, RELEASE } from '../../../mesh/admission/releases.ts'

t.test('the handshake names the release of package.json', async t => {
  t.equal(RELEASE, version.replace(/\.\d+$/, '.0'))
})

t.test('the previous release and later ones are admitted, and an older one is told how to upgrade', async t => {
  for (const release of [OLDEST_PEER, RELEASE, '0.100.0', '1.0.0']) t.doesNotThrow(() => checkRelease('peer', release), release)
  const refusal = { name: 'AdmissionError', exitCode: 2, message: /^refused peer: release 0\.\d\.0 is older than .* one release at a time/ }
  for (const release of ['0.8.0', undefined]) t.throws(() => checkRelease('peer', release), refusal)
})
