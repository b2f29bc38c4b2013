/* One round of `bgplb lab bench instructions`: prints the nanoseconds per packet, connection and segment as JSON.
 *
 *   workload CLIENT_NAMESPACE SERVICE_NAMESPACE ADDRESS TCP_PORT UDP_PORT
 *
 * One process is both client and service, so the only CPU never idles. It is in C because an interpreter's
 * instructions would be added to both sides of the ratio. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <fcntl.h>
#include <netinet/tcp.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

enum { SMALL = 64, SEGMENT = 1228, BURST = 24 }; /* SEGMENT: an MSS of 1240, less TCP's timestamps */

static char data[SEGMENT * BURST];
static struct sockaddr_in exposed_tcp, exposed_udp;
static int listener, udp_service, udp_client, bulk_service, bulk_client;

static void require(int ok, const char *step)
{
	if (!ok) {
		perror(step);
		exit(1);
	}
}

static void enter(const char *namespace)
{
	require(setns(open(namespace, O_RDONLY), CLONE_NEWNET) == 0, namespace);
}

static int new_socket(int type)
{
	struct timeval timeout = { .tv_sec = 5 };
	int fd = socket(AF_INET, type, 0);

	setsockopt(fd, SOL_SOCKET, SO_RCVTIMEO, &timeout, sizeof timeout);
	setsockopt(fd, SOL_SOCKET, SO_SNDTIMEO, &timeout, sizeof timeout);
	return fd;
}

static int serve(int type, struct sockaddr_in address)
{
	int fd = new_socket(type), on = 1;

	address.sin_addr.s_addr = INADDR_ANY;
	setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
	require(bind(fd, (struct sockaddr *)&address, sizeof address) == 0, "bind");
	return fd;
}

static void open_connection(int *client, int *service)
{
	*client = new_socket(SOCK_STREAM);
	require(connect(*client, (struct sockaddr *)&exposed_tcp, sizeof exposed_tcp) == 0, "TCP connect");
	require((*service = accept(listener, NULL, NULL)) >= 0, "TCP accept");
}

static void transfer(int from, int to, ssize_t size)
{
	require(write(from, data, size) == size && recv(to, data, size, MSG_WAITALL) == size, "TCP data");
}

static void exchange_datagrams(void)
{
	struct sockaddr_in peer;
	socklen_t size = sizeof peer;

	send(udp_client, data, SMALL, 0);
	require(recvfrom(udp_service, data, SMALL, 0, (struct sockaddr *)&peer, &size) == SMALL, "UDP request");
	sendto(udp_service, data, SMALL, 0, (struct sockaddr *)&peer, size);
	require(recv(udp_client, data, SMALL, 0) == SMALL, "UDP reply");
}

static void short_connection(void)
{
	int client, service;

	open_connection(&client, &service);
	transfer(client, service, SMALL);
	require(write(service, data, SMALL) == SMALL, "TCP reply");
	close(service);
	require(recv(client, data, sizeof data, MSG_WAITALL) == SMALL, "TCP close");
	close(client);
}

static void download_burst(void)
{
	transfer(bulk_service, bulk_client, sizeof data);
}

static double now_ns(void)
{
	struct timespec now;

	clock_gettime(CLOCK_MONOTONIC, &now);
	return now.tv_sec * 1e9 + now.tv_nsec;
}

static int ascending(const void *one, const void *other)
{
	double difference = *(const double *)one - *(const double *)other;

	return (difference > 0) - (difference < 0);
}

/* The median duration of a step, after a few that resolve neighbours, create flows and open TCP's window.
 * A mean would include the timers and the garbage collection of all other sites. */
static double median_ns(void (*step)(void), int count)
{
	double durations[count];

	for (int i = 0; i < 5; i++)
		step();
	for (int i = 0; i < count; i++) {
		double start = now_ns();

		step();
		durations[i] = now_ns() - start;
	}
	qsort(durations, count, sizeof *durations, ascending);
	return durations[count / 2];
}

int main(int argc, char **argv)
{
	int on = 1;

	require(argc == 6 && inet_aton(argv[3], &exposed_tcp.sin_addr), "arguments");
	exposed_tcp.sin_family = AF_INET;
	exposed_udp = exposed_tcp;
	exposed_tcp.sin_port = htons(atoi(argv[4]));
	exposed_udp.sin_port = htons(atoi(argv[5]));

	enter(argv[2]);
	listener = serve(SOCK_STREAM, exposed_tcp);
	require(listen(listener, 16) == 0, "listen");
	udp_service = serve(SOCK_DGRAM, exposed_udp);

	enter(argv[1]);
	udp_client = new_socket(SOCK_DGRAM);
	require(connect(udp_client, (struct sockaddr *)&exposed_udp, sizeof exposed_udp) == 0, "UDP connect");
	double packet = median_ns(exchange_datagrams, 200) / 2;
	double connection = median_ns(short_connection, 50);
	open_connection(&bulk_client, &bulk_service);
	setsockopt(bulk_service, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
	double segment = median_ns(download_burst, 20) / BURST;
	printf("{\"packet\": %.0f, \"connection\": %.0f, \"segment\": %.0f}\n", packet, connection, segment);
	return 0;
}
