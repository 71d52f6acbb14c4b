// Leaves a process behind whose main thread has exited. Its other thread prints a line after 30 s.

#include <pthread.h>
#include <stdio.h>
#include <unistd.h>

static pthread_t main_thread;
static int ready[2];

static void *work(void *unused) {
    pthread_join(main_thread, NULL);
    // The kernel wakes the joining thread before it marks the other as a zombie.
    usleep(100000);
    close(ready[1]);

    sleep(30);
    puts("survived");
    return unused;
}

int main(void) {
    if (pipe(ready) != 0) return 1;

    if (fork() == 0) {
        pthread_t worker;
        main_thread = pthread_self();
        pthread_create(&worker, NULL, work, NULL);
        pthread_exit(NULL);
    }

    char byte;
    close(ready[1]);
    return read(ready[0], &byte, 1);
}
