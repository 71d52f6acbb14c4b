#Signature file v4.1
#Version 1.0

CLSS public abstract interface java.io.Serializable

CLSS public abstract interface java.lang.AutoCloseable
meth public abstract void close() throws java.lang.Exception

CLSS public abstract interface java.lang.Cloneable

CLSS public java.lang.Exception
cons protected init(java.lang.String,java.lang.Throwable,boolean,boolean)
cons public init()
cons public init(java.lang.String)
cons public init(java.lang.String,java.lang.Throwable)
cons public init(java.lang.Throwable)
supr java.lang.Throwable
hfds serialVersionUID

CLSS public abstract interface !annotation java.lang.FunctionalInterface
 anno 0 java.lang.annotation.Documented()
 anno 0 java.lang.annotation.Retention(java.lang.annotation.RetentionPolicy value=RUNTIME)
 anno 0 java.lang.annotation.Target(java.lang.annotation.ElementType[] value=[TYPE])
intf java.lang.annotation.Annotation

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

CLSS public java.lang.RuntimeException
cons protected init(java.lang.String,java.lang.Throwable,boolean,boolean)
cons public init()
cons public init(java.lang.String)
cons public init(java.lang.String,java.lang.Throwable)
cons public init(java.lang.Throwable)
supr java.lang.Exception
hfds serialVersionUID

CLSS public java.lang.Throwable
cons protected init(java.lang.String,java.lang.Throwable,boolean,boolean)
cons public init()
cons public init(java.lang.String)
cons public init(java.lang.String,java.lang.Throwable)
cons public init(java.lang.Throwable)
intf java.io.Serializable
meth public final java.lang.Throwable[] getSuppressed()
meth public final void addSuppressed(java.lang.Throwable)
meth public java.lang.StackTraceElement[] getStackTrace()
meth public java.lang.String getLocalizedMessage()
meth public java.lang.String getMessage()
meth public java.lang.String toString()
meth public java.lang.Throwable fillInStackTrace()
meth public java.lang.Throwable getCause()
meth public java.lang.Throwable initCause(java.lang.Throwable)
meth public void printStackTrace()
meth public void printStackTrace(java.io.PrintStream)
meth public void printStackTrace(java.io.PrintWriter)
meth public void setStackTrace(java.lang.StackTraceElement[])
supr java.lang.Object
hfds CAUSE_CAPTION,EMPTY_THROWABLE_ARRAY,NULL_CAUSE_MESSAGE,SELF_SUPPRESSION_MESSAGE,SUPPRESSED_CAPTION,SUPPRESSED_SENTINEL,UNASSIGNED_STACK,backtrace,cause,depth,detailMessage,serialVersionUID,stackTrace,suppressedExceptions
hcls PrintStreamOrWriter,SentinelHolder,WrappedPrintStream,WrappedPrintWriter

CLSS public abstract interface java.lang.annotation.Annotation
meth public abstract boolean equals(java.lang.Object)
meth public abstract int hashCode()
meth public abstract java.lang.Class<? extends java.lang.annotation.Annotation> annotationType()
meth public abstract java.lang.String toString()

CLSS public abstract interface !annotation java.lang.annotation.Documented
 anno 0 java.lang.annotation.Documented()
 anno 0 java.lang.annotation.Retention(java.lang.annotation.RetentionPolicy value=RUNTIME)
 anno 0 java.lang.annotation.Target(java.lang.annotation.ElementType[] value=[ANNOTATION_TYPE])
intf java.lang.annotation.Annotation

CLSS public abstract interface !annotation java.lang.annotation.Retention
 anno 0 java.lang.annotation.Documented()
 anno 0 java.lang.annotation.Retention(java.lang.annotation.RetentionPolicy value=RUNTIME)
 anno 0 java.lang.annotation.Target(java.lang.annotation.ElementType[] value=[ANNOTATION_TYPE])
intf java.lang.annotation.Annotation
meth public abstract java.lang.annotation.RetentionPolicy value()

CLSS public abstract interface !annotation java.lang.annotation.Target
 anno 0 java.lang.annotation.Documented()
 anno 0 java.lang.annotation.Retention(java.lang.annotation.RetentionPolicy value=RUNTIME)
 anno 0 java.lang.annotation.Target(java.lang.annotation.ElementType[] value=[ANNOTATION_TYPE])
intf java.lang.annotation.Annotation
meth public abstract java.lang.annotation.ElementType[] value()

CLSS public final redlockd.ContendedException
meth public java.lang.String name()
meth public java.lang.String owner()
meth public java.lang.String reason()
meth public java.time.Duration retryAfter()
meth public java.util.Optional<java.time.Duration> holdLeft()
supr redlockd.RedlockdException
hfds details,name,serialVersionUID

CLSS public final redlockd.InMemoryLocks
cons public init()
cons public init(java.time.Duration)
intf java.lang.AutoCloseable
meth public boolean isLocked(java.lang.String)
meth public redlockd.LockClient client()
meth public redlockd.LockClient client(redlockd.LockClient$Builder)
meth public void close()
meth public void hold(java.lang.String,java.lang.String)
meth public void lose(java.lang.String)
meth public void setAvailable(boolean)
supr java.lang.Object
hfds clients,proxy

CLSS public final redlockd.InvalidException
supr redlockd.RedlockdException
hfds field,serialVersionUID

CLSS public abstract interface redlockd.LeaderWork<%0 extends java.lang.Exception>
 anno 0 java.lang.FunctionalInterface()
meth public abstract void run(redlockd.Lease) throws {redlockd.LeaderWork%0},java.lang.InterruptedException

CLSS public final redlockd.Lease
intf java.lang.AutoCloseable
meth public boolean isValid()
meth public int slot()
meth public java.lang.String detach()
meth public java.lang.String name()
meth public java.lang.String toString()
meth public java.time.Duration validFor()
meth public java.util.concurrent.CompletionStage<java.lang.Void> releaseAsync()
meth public java.util.concurrent.CompletionStage<redlockd.LostException> lost()
meth public long token()
meth public void close()
meth public void downgrade() throws java.lang.InterruptedException
meth public void extend(java.time.Duration)
meth public void extend(java.time.Duration,java.time.Duration)
meth public void release()
meth public void releaseAtOnce()
meth public void throwIfLost()
supr java.lang.Object
hfds held,interruptsOnLoss,isClosed,isNested,loop

CLSS public final redlockd.LockClient
innr public final static Builder
intf java.lang.AutoCloseable
meth public <%0 extends java.lang.Exception> void lead(java.lang.String,redlockd.LockOptions,redlockd.LeaderWork<{%%0}>) throws {%%0},java.lang.InterruptedException
meth public <%0 extends java.lang.Object, %1 extends java.lang.Exception> {%%0} withLock(java.lang.String,redlockd.LockOptions,redlockd.LockedWork<{%%0},{%%1}>) throws {%%1},java.lang.InterruptedException
meth public boolean forceRelease(java.lang.String) throws java.lang.InterruptedException
meth public java.util.Optional<java.lang.String> leader(java.lang.String) throws java.lang.InterruptedException
meth public java.util.Optional<redlockd.Lease> tryLock(java.lang.String) throws java.lang.InterruptedException
meth public java.util.Optional<redlockd.Lease> tryLock(java.lang.String,redlockd.LockOptions) throws java.lang.InterruptedException
meth public java.util.concurrent.CompletableFuture<redlockd.Lease> lockAsync(java.lang.String,redlockd.LockOptions)
meth public redlockd.Lease attach(java.lang.String,redlockd.LockOptions) throws java.lang.InterruptedException
meth public redlockd.Lease lock(java.lang.String) throws java.lang.InterruptedException
meth public redlockd.Lease lock(java.lang.String,redlockd.LockOptions) throws java.lang.InterruptedException
meth public static redlockd.LockClient fromEnv()
meth public static redlockd.LockClient$Builder builder()
meth public void close()
supr java.lang.Object
hfds acquisitions,exitHook,heldLocks,isClosed,loop,owner,reentrantLocks,renewalHook,ring,scheduler
hcls ReentrancyKey

CLSS public final static redlockd.LockClient$Builder
 outer redlockd.LockClient
meth public !varargs redlockd.LockClient$Builder servers(java.lang.String[])
meth public redlockd.LockClient build()
meth public redlockd.LockClient$Builder caFile(java.nio.file.Path)
meth public redlockd.LockClient$Builder certFile(java.nio.file.Path)
meth public redlockd.LockClient$Builder environment(java.util.Map<java.lang.String,java.lang.String>)
meth public redlockd.LockClient$Builder keyFile(java.nio.file.Path)
meth public redlockd.LockClient$Builder onRenewalFailure(java.util.function.BiConsumer<java.lang.String,redlockd.RedlockdException>)
meth public redlockd.LockClient$Builder owner(java.lang.String)
meth public redlockd.LockClient$Builder serverName(java.lang.String)
meth public redlockd.LockClient$Builder tokenFile(java.nio.file.Path)
supr java.lang.Object
hfds caFile,certFile,keyFile,owner,renewalHook,serverName,servers,tokenFile

CLSS public final redlockd.LockOptions
fld public final static java.time.Duration FOREVER
intf java.lang.Cloneable
meth public !varargs redlockd.LockOptions and(java.lang.String[])
meth public java.time.Duration holdTimeout()
meth public java.time.Duration waitTimeout()
meth public redlockd.LockOptions atMostEvery(java.time.Duration)
meth public redlockd.LockOptions atMostFor(java.time.Duration)
meth public redlockd.LockOptions holdUntilReleased(boolean)
meth public redlockd.LockOptions interruptOnLoss(boolean)
meth public redlockd.LockOptions notice(java.time.Duration)
meth public redlockd.LockOptions owner(java.lang.String)
meth public redlockd.LockOptions reason(java.lang.String)
meth public redlockd.LockOptions reentrant(boolean)
meth public redlockd.LockOptions repeat(boolean)
meth public redlockd.LockOptions shared(boolean)
meth public redlockd.LockOptions slots(int)
meth public redlockd.LockOptions subtree(boolean)
meth public redlockd.LockOptions ttl(java.time.Duration)
meth public redlockd.LockOptions waitFor(java.time.Duration)
meth public static redlockd.LockOptions defaults()
supr java.lang.Object
hfds MAX_DEFAULT_NOTICE,MAX_SLOTS,and,atMostEvery,atMostFor,holdUntilReleased,interruptOnLoss,notice,owner,reason,reentrant,repeat,shared,slots,subtree,ttl,waitFor

CLSS public abstract interface redlockd.LockedWork<%0 extends java.lang.Object, %1 extends java.lang.Exception>
 anno 0 java.lang.FunctionalInterface()
meth public abstract {redlockd.LockedWork%0} run(redlockd.Lease) throws {redlockd.LockedWork%1},java.lang.InterruptedException

CLSS public final redlockd.LostException
meth public java.lang.String name()
meth public java.time.Duration timeLeft()
supr redlockd.RedlockdException
hfds detail,name,serialVersionUID,timeLeft

CLSS public final redlockd.NotAllowedException
supr redlockd.RedlockdException
hfds serialVersionUID

CLSS public abstract redlockd.RedlockdException
supr java.lang.RuntimeException
hfds serialVersionUID

CLSS public final redlockd.UnavailableException
supr redlockd.RedlockdException
hfds hadNoEffect,isFromProxy,retryAfter,serialVersionUID

