// The packages' etcd. One file is the server, etcdctl or etcdutl, by the name that it is run under.
package main

import (
	"os"
	"strings"

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/etcdctl/v3/ctlv3"
	"go.etcd.io/etcd/etcdutl/v3/etcdutl"
	"go.etcd.io/etcd/server/v3/etcdmain"
)

func main() {
	switch {
	case strings.HasSuffix(os.Args[0], "etcdctl"):
		ctlv3.MustStart()
	case strings.HasSuffix(os.Args[0], "etcdutl"):
		tool := &cobra.Command{Use: "etcdutl"}
		tool.PersistentFlags().StringVarP(&etcdutl.OutputFormat, "write-out", "w", "simple", "simple, table or json")
		tool.AddCommand(etcdutl.NewSnapshotCommand(), etcdutl.NewDefragCommand(), etcdutl.NewVersionCommand())
		if tool.Execute() != nil {
			os.Exit(1)
		}
	default:
		etcdmain.Main(os.Args)
	}
}
