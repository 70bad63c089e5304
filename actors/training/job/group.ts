export * from '../../jobs/coordinator/group.ts'
