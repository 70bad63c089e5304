// runs long
import { once } from 'node:events'
import { readFileSync, statSync, writeFileSync } from 'node:fs'
import { get } from 'node:https'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { loginsPath } from '../../cli/control/logins.ts'
import { createCertificate, loadCertificate } from '../../web/certificate.ts'
import { serveWithTokens } from '../web/people.ts'
import { Page, TestWorld } from './world.ts'

/** Returns a machine without a node, and a function that runs a command there. */
function laptop(t: Test, token?: string) {
  const world = new TestWorld()
  t.teardown(() => world.close())
  world.env['GRADMESH_TOKEN'] = token
  const mesh = async (...args: string[]) => {
    Object.assign(world, { stdout: new Page({ columns: 200 }), stderr: new Page() })
    return { code: await world.mesh(...args), text: world.stdout.text + world.stderr.text }
  }
  return { mesh, logins: loginsPath(join(world.folder, 'gradmesh')) }
}

t.test("a login pins the node's own certificate, and no request goes to a server with another one", async t => {
  const cert = join(t.testdir(), 'https.pem')
  const { server, person, tokens } = await serveWithTokens(t, { tls: { cert, create: true } })
  const lookups = t.capture(tokens, 'find', tokens.find)
  const { url, fingerprint = '' } = server
  const { mesh, logins } = laptop(t, person('alice', 'submit').token)
  t.match(await mesh('login', url), { code: 2, text: new RegExp(`is not trusted.*mesh login ${url} --fingerprint ${fingerprint}`) })
  t.match(await mesh('login', url, '--fingerprint', '0'.repeat(64)), { code: 2, text: /is not the pinned one/ })
  t.match(await mesh('login', url, '--fingerprint', 'ab'), { code: 2, text: /must be the SHA-256 fingerprint/ })
  t.match(await mesh('login', url.replace('https', 'http')), { code: 1, text: /if the node has --tls, use https:/ })
  t.same(lookups(), [], 'the token has not been sent')
  t.match(await mesh('login', `${url}/`, '--fingerprint', fingerprint.toLowerCase()), { code: 0, text: /as alice, with the role submit/ })
  t.same([statSync(logins).mode & 0o777, statSync(cert).mode & 0o777], [0o600, 0o600])
  t.equal(loadCertificate({ cert }).fingerprint, fingerprint, 'the certificate is stored')

  for (const node of [[], ['--node', url]]) t.match(await mesh('jobs', ...node), { code: 0, text: /job-1/ })
  t.match(await mesh('token', 'list'), { code: 2, text: /needs the role admin/ })
  t.match(await mesh('serve', 'job-1'), { code: 2, text: /only an admin may open an entry point/ })
  t.match(await mesh('leave'), { code: 2, text: /no node runs on this machine; to make the node at/ })
  tokens.revoke('alice')
  t.match(await mesh('jobs'), { code: 2, text: /the token was revoked/ })
  t.match(await mesh('logout'), { code: 0 })
  t.match(await mesh('jobs'), { text: /no node runs on this machine/ })
  t.match(await mesh('jobs', '--node', url), { code: 2, text: /there is no token for/ })
})

t.test('a command that follows a job says so when its token is revoked', async t => {
  const { server, person, tokens, node } = await serveWithTokens(t, { events: [] })
  const { mesh } = laptop(t, person('bob', 'read').token)
  const follow = node.follow.bind(node)
  node.follow = (...args) => {
    tokens.revoke('bob')
    return follow(...args)
  }
  await mesh('login', server.url)
  t.match(await mesh('logs', 'job-1'), { code: 2, text: /the token was revoked/ })
})

t.test("the server's own token can log in and manage tokens, and a server without TLS is named as such", async t => {
  const { server } = await serveWithTokens(t)
  const { mesh } = laptop(t, server.token)
  t.match(await mesh('login', server.url.replace('http', 'https')), { code: 1, text: /does not speak TLS/ })
  t.match(await mesh('login', 'gpu1:8470'), { code: 2, text: /must be a URL/ })
  t.match(await mesh('login', server.url), { code: 0, text: /with the server's own token/ })
  t.match(await mesh('token', 'create', 'bob'), { code: 2, text: /--role/ })
  t.match(await mesh('token', 'create', 'bob', '--role', 'admin', '--actor', 'a'), { code: 2, text: /--actor does not apply/ })
  const { created, expires } = JSON.parse((await mesh('token', 'create', 'bob', '--role', 'read', '--ttl', '2d', '--json')).text)
  t.equal(expires - created, 2 * 86_400_000)
  t.match(await mesh('token', 'revoke', 'bob'), { code: 0, text: /revoked the read token \w+ of bob/ })
  t.match(await mesh('token', 'list'), { code: 0, text: /bob +read .* revoked on/ })
})

t.test("an operator's certificate and key are served, and files that do not fit are refused", async t => {
  const folder = t.testdir()
  for (const name of ['own', 'other']) await createCertificate(join(folder, name), ['localhost', '127.0.0.1'])
  const [own, other] = ['own', 'other'].map(name => loadCertificate({ cert: join(folder, name) }))
  const [cert, key] = [join(folder, 'cert.pem'), join(folder, 'own')]
  writeFileSync(cert, own.cert.split('-----BEGIN PRIVATE')[0])
  const { server } = await serveWithTokens(t, { tls: { cert, key } })
  const [response] = await once(get(`${server.url}/healthz`, { ca: readFileSync(cert), agent: false }), 'response')
  t.equal(response.resume().statusCode, 200)
  t.not(other.fingerprint, server.fingerprint)
  t.throws(() => loadCertificate({ cert, key: join(folder, 'other') }), /does not belong to the first certificate/)
  t.throws(() => loadCertificate({ cert }), /cannot find an unencrypted private key/)
  t.throws(() => loadCertificate({ cert: join(folder, 'none') }), /cannot read the certificate .*ENOENT/)
})
