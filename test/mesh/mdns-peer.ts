// Announces the IP addresses in its arguments, and prints the first address of each answer. With `libp2p`, it acts as release 0.6.0 does.
import { mdns } from '@libp2p/mdns'
import { multiaddr } from '@multiformats/multiaddr'
import { Mdns } from '../../mesh/mdns.ts'

const [kind, peer, ...ips] = process.argv.slice(2)
const addresses = () => ips.map(ip => multiaddr(`/ip${ip.includes(':') ? 6 : 4}/${ip}/tcp/4001/p2p/${peer}`))
const log = Object.assign(() => {}, { trace() {}, error() {} })
const components = { addressManager: { getAddresses: addresses }, logger: { forComponent: () => log } }
const service =
  kind === 'libp2p'
    ? (mdns({ serviceTag: '_gradmesh._udp.local', interval: 200 })(components as never) as Mdns)
    : new Mdns({ peer, addresses, onQuery() {} })
service.addEventListener('peer', ({ detail }) => console.log(detail.multiaddrs[0].getComponents()[0].value))
await service.start()
if (kind !== 'libp2p') setInterval(() => service.query(), 200)
