// The fixed etcd that replaces Debian's in the test of docs/etcd.md: its server, and nothing else.
package main

import (
	"os"

	"go.etcd.io/etcd/server/v3/etcdmain"
)

func main() { etcdmain.Main(os.Args) }
