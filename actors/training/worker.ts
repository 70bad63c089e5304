/** What the workers of other job kinds share with trainers. This entry point does not load libp2p. */
export { RecentDelay } from './recent-delay.ts'
export { holdDevice, holdDeviceNow } from './trainer/device-hold.ts'
