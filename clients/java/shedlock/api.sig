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

CLSS public abstract interface net.javacrumbs.shedlock.core.ExtensibleLockProvider
intf net.javacrumbs.shedlock.core.LockProvider

CLSS public abstract interface net.javacrumbs.shedlock.core.LockProvider
meth public abstract java.util.Optional<net.javacrumbs.shedlock.core.SimpleLock> lock(net.javacrumbs.shedlock.core.LockConfiguration)

CLSS public final redlockd.shedlock.RedlockdLockProvider
cons public init(redlockd.LockClient)
cons public init(redlockd.LockClient,java.lang.String,redlockd.LockOptions)
intf net.javacrumbs.shedlock.core.ExtensibleLockProvider
meth public java.util.Optional<net.javacrumbs.shedlock.core.SimpleLock> lock(net.javacrumbs.shedlock.core.LockConfiguration)
meth public redlockd.shedlock.RedlockdLockProvider withFastCrashRecovery()
supr java.lang.Object
hfds DEFAULT_DELAY_LIMIT,LOG,MIN_DELAY_LIMIT,client,options,prefix,recoversFast
hcls JobLock

