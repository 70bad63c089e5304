import { X509Certificate } from 'node:crypto'
import { readFileSync } from 'node:fs'
import { hostname, networkInterfaces } from 'node:os'
import { join } from 'node:path'
import t from 'tap'
import { createCertificate, loadCertificate } from '../../web/certificate.ts'
import { fullNames } from '../../web/certificate-names.ts'
import { serveWithTokens } from './people.ts'

t.test("a node's own certificate names its host, its addresses and the allowed hosts", async t => {
  const cert = join(t.testdir(), 'https.pem')
  await serveWithTokens(t, { tls: { cert, create: true }, allowedHosts: ['mesh.example.org:8443'] })
  const certificate = new X509Certificate(readFileSync(cert))
  for (const name of [hostname(), 'localhost', 'mesh.example.org']) t.ok(certificate.checkHost(name), name)
  for (const { address } of Object.values(networkInterfaces()).flatMap(all => all ?? []))
    t.equal(certificate.checkIP(address) !== undefined, !address.startsWith('fe80:'), address)
})

t.test('every spelling of an IPv6 address is encoded', async t => {
  const addresses = ['::1', '2001:db8::', '2001:DB8:0:1::a:b', '1:2:3:4:5:6:7:8', '::ffff:192.0.2.1']
  const cert = join(t.testdir(), 'https.pem')
  await createCertificate(cert, addresses)
  const certificate = new X509Certificate(loadCertificate({ cert }).cert)
  t.equal(certificate.validToDate.getUTCFullYear(), 9999)
  for (const address of addresses) t.ok(certificate.checkIP(address), address)
})

t.test("a host's full names are those of its addresses", async t => {
  const names: Record<string, string> = { '192.0.2.1': 'gpu1.lab.example', '192.0.2.2': '192.0.2.2', '127.0.1.1': 'gpu1' }
  const resolver = {
    lookup: async () => [...Object.keys(names), '192.0.2.9'].map(address => ({ address })),
    lookupService: async (address: string) => (address in names ? { hostname: names[address] } : Promise.reject(new Error('ENOTFOUND')))
  }
  t.same(await fullNames('gpu1', resolver as never), ['gpu1.lab.example'])
})
