#Signature file v4.1
#Version 1.0

CLSS public java.lang.Object
cons public init()
meth protected java.lang.Object clone() throws java.lang.CloneNotSupportedException
meth protected void finalize() throws java.lang.Throwable
 anno 0 java.lang.Deprecated(boolean forRemoval=false, java.lang.String since="9")
meth public boolean equals(java.lang.Object)
meth public final java.lang.Class<?> getClass()
meth public final void notify()
meth public final void notifyAll()
meth public final void wait() throws java.lang.InterruptedException
meth public final void wait(long) throws java.lang.InterruptedException
meth public final void wait(long,int) throws java.lang.InterruptedException
meth public int hashCode()
meth public java.lang.String toString()

CLSS public abstract interface org.springframework.integration.support.locks.ExpirableLockRegistry<%0 extends java.util.concurrent.locks.Lock>
intf org.springframework.integration.support.locks.LockRegistry<{org.springframework.integration.support.locks.ExpirableLockRegistry%0}>
meth public abstract void expireUnusedOlderThan(long)

CLSS public abstract interface org.springframework.integration.support.locks.LockRegistry

CLSS public abstract interface org.springframework.integration.support.locks.RenewableLockRegistry<%0 extends java.util.concurrent.locks.Lock>
intf org.springframework.integration.support.locks.LockRegistry<{org.springframework.integration.support.locks.RenewableLockRegistry%0}>
meth public abstract void renewLock(java.lang.Object)
meth public abstract void renewLock(java.lang.Object,java.time.Duration)

CLSS public final redlockd.spring.RedlockdLockRegistry
cons public init(redlockd.LockClient,java.lang.String)
cons public init(redlockd.LockClient,java.lang.String,redlockd.LockOptions)
intf org.springframework.integration.support.locks.ExpirableLockRegistry<org.springframework.integration.support.locks.DistributedLock>
intf org.springframework.integration.support.locks.RenewableLockRegistry<org.springframework.integration.support.locks.DistributedLock>
meth public org.springframework.integration.support.locks.DistributedLock obtain(java.lang.Object)
meth public redlockd.Lease lease(java.lang.Object)
meth public void expireUnusedOlderThan(long)
meth public void renewLock(java.lang.Object)
meth public void renewLock(java.lang.Object,java.time.Duration)
supr java.lang.Object
hfds AFTER_LOSS,DEFAULT_TTL,WAIT_INTERVAL,client,ignoresTtls,locks,lostLeases,options,registryKey
hcls Held,Holder,RegistryLock

